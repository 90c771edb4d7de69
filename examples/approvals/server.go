package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib"
)

const schema = `
create schema if not exists approvals;
create table if not exists approvals.checkpoints (task_id bigint primary key, state jsonb not null);
create table if not exists approvals.payments (description text not null, approved_by text[] not null)`

// approverGroups lists the task groups that must approve an expense, in order.
var approverGroups = []string{"manager", "finance"}

// expense is the entire state of one approval workflow. It is saved as a checkpoint each time
// the workflow stops to wait for an approval.
type expense struct {
	Description string   `json:"description"`
	ApprovedBy  []string `json:"approved_by"`
}

// server is an application server. It keeps no state between requests.
type server struct {
	name   string
	pool   *pgxpool.Pool
	client *clientlib.Client
}

// advance runs the workflow until it needs an approval or is finished. It returns the progress
// message that it published.
func (s *server) advance(ctx context.Context, tx pgx.Tx, e expense) (progress string, err error) {
	if step := len(e.ApprovedBy); step < len(approverGroups) {
		var taskID int64
		err = tx.QueryRow(ctx, `insert into approvals.checkpoints (task_id, state)
			select task_id, $3 from fanfare.enqueue('expenses', $1, $2) returning task_id`, approverGroups[step], e.Description, e).Scan(&taskID)
		progress = fmt.Sprintf("waiting for %s (task %d)", approverGroups[step], taskID)
	} else {
		_, err = tx.Exec(ctx, `insert into approvals.payments values ($1, $2)`, e.Description, e.ApprovedBy)
		progress = "paid, approved by " + strings.Join(e.ApprovedBy, " and ")
	}
	if err != nil {
		return "", err
	}
	progress = fmt.Sprintf("[%s] %s: %s", s.name, e.Description, progress)
	_, err = tx.Exec(ctx, `select fanfare.publish('expenses', 'progress', $1)`, progress)
	return progress, err
}

// submit starts the workflow for a new expense.
func (s *server) submit(ctx context.Context, description string) (progress string, err error) {
	err = pgx.BeginFunc(ctx, s.pool, func(tx pgx.Tx) error {
		progress, err = s.advance(ctx, tx, expense{Description: description})
		return err
	})
	return progress, err
}

// approve completes a task and resumes the workflow that was waiting for it.
func (s *server) approve(ctx context.Context, taskID int64, approver string) (progress string, err error) {
	var e expense
	if err := s.pool.QueryRow(ctx, `select state from approvals.checkpoints where task_id = $1`, taskID).Scan(&e); err != nil {
		return "", err
	}
	e.ApprovedBy = append(e.ApprovedBy, approver)

	// ClaimTask leases the task, so if several requests approve it at once, only one
	// succeeds. If the transaction below does not commit, the task can be claimed again when
	// the lease expires.
	task, err := s.client.ClaimTask(ctx, taskID, 30*time.Second)
	if err != nil {
		return "", err
	}
	err = pgx.BeginFunc(ctx, s.pool, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, `select fanfare.complete_task($1, $2)`, taskID, task.LeaseToken); err != nil {
			return err
		}
		progress, err = s.advance(ctx, tx, e)
		return err
	})
	return progress, err
}

func (s *server) handler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("POST /expenses", formHandler("description", func(r *http.Request, description string) (string, error) {
		return s.submit(r.Context(), description)
	}))
	mux.Handle("POST /tasks/{id}/approve", formHandler("by", func(r *http.Request, approver string) (string, error) {
		taskID, err := strconv.ParseInt(r.PathValue("id"), 10, 64)
		if err != nil {
			return "", pgx.ErrNoRows // report a malformed ID as 404, like an unknown ID
		}
		return s.approve(r.Context(), taskID, approver)
	}))
	return http.NewCrossOriginProtection().Handler(mux)
}

// formHandler passes one form field to action and writes the result as text.
func formHandler(field string, action func(*http.Request, string) (string, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		value := r.FormValue(field)
		if value == "" || len(value) > 200 || !utf8.ValidString(value) || strings.ContainsFunc(value, unicode.IsControl) {
			http.Error(w, field+" must be 1 to 200 bytes of UTF-8 without control characters", http.StatusBadRequest)
			return
		}
		switch progress, err := action(r, value); {
		case err == nil:
			w.Header().Set("Content-Type", "text/plain; charset=utf-8")
			fmt.Fprintln(w, progress)
		case errors.Is(err, pgx.ErrNoRows), status.Code(err) == codes.NotFound:
			http.Error(w, "TASK_NOT_FOUND: no approval task has this ID", http.StatusNotFound)
		case isTaskNotOpen(err):
			http.Error(w, "TASK_NOT_OPEN: the task is finished or another approval is in progress", http.StatusConflict)
		default:
			slog.Error("request failed", "path", r.URL.Path, "error", err)
			http.Error(w, "internal error", http.StatusInternalServerError)
		}
	}
}

// isTaskNotOpen reports whether err is a TASK_NOT_OPEN error from Client.ClaimTask or from
// the SQL function fanfare.complete_task.
func isTaskNotOpen(err error) bool {
	var pgErr *pgconn.PgError
	return errors.Is(err, clientlib.ErrTaskNotOpen) || errors.As(err, &pgErr) && strings.Contains(pgErr.Message, "TASK_NOT_OPEN")
}
