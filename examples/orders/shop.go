package main

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Frames are ordered within a stream, so using one stream for the shop gives subscribers
// all changes in commit order.
const (
	channel = "shop/orders"
	scope   = "berlin"
)

// Final order statuses.
const (
	paid     = "paid"
	canceled = "canceled"
)

// change is the new state of an order. It is both a row of shop.order_log and the JSON
// payload of a frame.
type change struct {
	OrderID int64  `json:"order_id"`
	Version int    `json:"version"`
	Status  string `json:"status"`
	Cents   int64  `json:"cents"`
	Receipt string `json:"receipt"`
}

// errNotOpen means that another transaction already paid or canceled the order.
var errNotOpen = errors.New("order is not open")

//go:embed schema.sql
var schemaSQL string

// createSchema creates the shop's tables and role in one transaction. The database user
// must own the fanfare schema and be allowed to create roles.
func createSchema(ctx context.Context, databaseURL string) error {
	conn, err := pgx.Connect(ctx, databaseURL)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, schemaSQL); err != nil {
			return fmt.Errorf("create shop schema (run \"fanfare serve\" on this database first): %w", err)
		}
		return nil
	})
}

// connect returns a pool whose connections use the restricted orders_app role.
func connect(ctx context.Context, databaseURL string) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(databaseURL)
	if err != nil {
		return nil, err
	}
	config.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "set role orders_app")
		return err
	}
	return pgxpool.NewWithConfig(ctx, config)
}

const maxAttempts = 10

// transact runs fn in a transaction and commits if it returns nil. It retries deadlocks
// and serialization failures, so fn may run several times. A failed attempt stores and
// publishes nothing.
//
// If the connection is lost during COMMIT, the outcome is unknown, but the rows and frames
// still commit or roll back together. To learn the outcome, look up the receipt (the
// transaction's unique ID) in shop.order_log.
func transact(ctx context.Context, pool *pgxpool.Pool, fn func(pgx.Tx) error) error {
	// Back off with jitter. An immediate retry could reacquire its locks before the
	// other transactions finish and cause the same deadlock.
	policy := backoff.NewExponentialBackOff()
	policy.InitialInterval = 50 * time.Millisecond
	_, err := backoff.Retry(ctx, func() (struct{}, error) {
		err := pgx.BeginFunc(ctx, pool, fn)
		if err != nil && !retryable(err) {
			err = backoff.Permanent(err)
		}
		return struct{}{}, err
	}, backoff.WithBackOff(policy), backoff.WithMaxTries(maxAttempts))
	return err
}

// retryable reports whether err is a conflict with a concurrent transaction.
func retryable(err error) bool {
	var e *pgconn.PgError
	return errors.As(err, &e) && (e.Code == "40P01" || e.Code == "40001") // deadlock_detected, serialization_failure
}

func openOrder(ctx context.Context, tx pgx.Tx, cents int64, receipt string) (change, error) {
	return changeOrder(ctx, tx, `insert into shop.orders (cents, receipt) values ($1, $2)
		returning order_id, version, status, cents, receipt`, cents, receipt)
}

// settleOrder marks an order as paid or canceled, or returns errNotOpen.
func settleOrder(ctx context.Context, tx pgx.Tx, orderID int64, status, receipt string) (change, error) {
	c, err := changeOrder(ctx, tx, `update shop.orders set status = $2, receipt = $3, version = version + 1
		where order_id = $1 and status = 'open'
		returning order_id, version, status, cents, receipt`, orderID, status, receipt)
	if errors.Is(err, pgx.ErrNoRows) {
		return change{}, errNotOpen
	}
	return c, err
}

func changeOrder(ctx context.Context, tx pgx.Tx, sql string, args ...any) (change, error) {
	rows, err := tx.Query(ctx, sql, args...)
	if err != nil {
		return change{}, err
	}
	return pgx.CollectExactlyOneRow(rows, pgx.RowToStructByPos[change])
}

// publish publishes changes as part of tx. Call it last: it locks the stream until the
// transaction ends, blocking other publishers to that stream.
func publish(ctx context.Context, tx pgx.Tx, changes ...change) error {
	for _, c := range changes {
		payload, err := json.Marshal(c)
		if err != nil {
			return err
		}
		_, err = tx.Exec(ctx, `select fanfare.publish($1, $2, $3, content_type => 'application/json', event_type => $4)`,
			channel, scope, string(payload), "order."+c.Status)
		if err != nil {
			return fmt.Errorf("publish %s: %w", c.Receipt, err)
		}
	}
	return nil
}
