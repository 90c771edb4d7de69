package main

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	// channel is the Fanfare channel of all rooms. Each room has its own stream in this
	// channel, with the room name as the stream's scope.
	channel = "chat/messages"
	// historyLength is the number of recent messages rendered into a page.
	historyLength = 100
)

// message is both a row of chat.messages and the JSON payload of a frame.
type message struct {
	Key    string    `json:"key"`
	Author string    `json:"author"`
	Body   string    `json:"body"`
	Sent   time.Time `json:"sent"`
	Server string    `json:"server"`
}

// storedMessage is a message and its position in the room's stream.
type storedMessage struct {
	message
	Epoch    int64  `json:"-"`
	Sequence uint64 `json:"sequence"`
}

// Position returns EPOCH-SEQUENCE, the format that fanfare.js accepts.
func (m storedMessage) Position() string {
	return strconv.FormatInt(m.Epoch, 10) + "-" + strconv.FormatUint(m.Sequence, 10)
}

type room struct {
	Name, Title string
	// Position and LastSequence identify the newest message. They are "" and 0 in an
	// empty room.
	Position     string
	LastSequence uint64
}

var (
	errRoomNotFound = errors.New("room not found")
	errKeyReused    = errors.New("key already used for a different message")
)

//go:embed schema.sql
var schemaSQL string

// createSchema creates the chat's tables and role in one transaction. The database user
// must own the fanfare schema and be allowed to create roles.
func createSchema(ctx context.Context, databaseURL string) error {
	conn, err := pgx.Connect(ctx, databaseURL)
	if err != nil {
		return err
	}
	defer conn.Close(context.WithoutCancel(ctx))
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, schemaSQL); err != nil {
			return fmt.Errorf("create chat schema (run \"fanfare serve\" on this database first): %w", err)
		}
		return nil
	})
}

// connect returns a pool whose connections use the restricted chat_app role.
func connect(ctx context.Context, databaseURL string) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(databaseURL)
	if err != nil {
		return nil, err
	}
	config.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "set role chat_app")
		return err
	}
	return pgxpool.NewWithConfig(ctx, config)
}

// postMessage stores and publishes a message atomically. It is idempotent: a retry with
// the same key returns the original message.
func postMessage(ctx context.Context, pool *pgxpool.Pool, room string, m message) (storedMessage, error) {
	payload, err := json.Marshal(m)
	if err != nil {
		return storedMessage{}, err
	}
	stored := storedMessage{message: m}
	err = pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		// Publish before inserting. Publishing locks the room's stream until commit, so
		// message IDs, sequence numbers and commits all have the same order.
		err := tx.QueryRow(ctx, `select epoch, sequence from fanfare.publish($1, $2, $3,
			content_type => 'application/json', event_type => 'message')`, channel, room, string(payload)).
			Scan(&stored.Epoch, &stored.Sequence)
		if err != nil {
			return err
		}
		_, err = tx.Exec(ctx, `insert into chat.messages (room, key, author, body, sent, server, epoch, sequence)
			values ($1, $2, $3, $4, $5, $6, $7, $8)`,
			room, m.Key, m.Author, m.Body, m.Sent, m.Server, stored.Epoch, stored.Sequence)
		return err
	})
	switch sqlState(err) {
	case "23503": // foreign_key_violation
		return storedMessage{}, errRoomNotFound
	case "23505": // unique_violation; the rollback also discards the duplicate frame
		return findDuplicate(ctx, pool, room, m)
	}
	return stored, err
}

// findDuplicate returns the message stored under m's key, or errKeyReused if the stored
// author or body differs from m's.
func findDuplicate(ctx context.Context, pool *pgxpool.Pool, room string, m message) (storedMessage, error) {
	rows, err := pool.Query(ctx, selectMessages+"where room = $1 and key = $2", room, m.Key)
	if err != nil {
		return storedMessage{}, err
	}
	stored, err := pgx.CollectExactlyOneRow(rows, pgx.RowToStructByPos[storedMessage])
	if err == nil && (stored.Author != m.Author || stored.Body != m.Body) {
		err = errKeyReused
	}
	return stored, err
}

func sqlState(err error) string {
	if e := (*pgconn.PgError)(nil); errors.As(err, &e) {
		return e.Code
	}
	return ""
}

const selectMessages = `select key::text, author, body, sent, server, epoch, sequence from chat.messages `

// loadHistory returns a room's most recent messages, oldest first.
//
// A single statement reads a single snapshot. Messages commit in stream order, so a
// snapshot that contains one message contains all earlier ones. A client that subscribes
// after the last returned position therefore sees no gaps or duplicates.
func loadHistory(ctx context.Context, pool *pgxpool.Pool, room string) ([]storedMessage, error) {
	rows, err := pool.Query(ctx, selectMessages+"where room = $1 order by message_id desc limit $2", room, historyLength)
	if err != nil {
		return nil, err
	}
	messages, err := pgx.CollectRows(rows, pgx.RowToStructByPos[storedMessage])
	slices.Reverse(messages)
	return messages, err
}

// listRooms returns all rooms with their latest positions.
func listRooms(ctx context.Context, pool *pgxpool.Pool) ([]room, error) {
	rows, err := pool.Query(ctx, `select r.name, r.title, coalesce(m.epoch || '-' || m.sequence, ''), coalesce(m.sequence, 0)
		from chat.rooms r
		left join lateral (select epoch, sequence from chat.messages where room = r.name order by message_id desc limit 1) m on true
		order by r.title`)
	if err != nil {
		return nil, err
	}
	return pgx.CollectRows(rows, pgx.RowToStructByPos[room])
}
