package embedded_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/embedded"
)

// Send a frame from the application's own transaction, and receive it in the same process.
func Example() {
	ctx := context.Background()
	databaseURL := os.Getenv("DATABASE_URL")
	fanfare, err := embedded.Start(ctx, embedded.Config{Database: databaseURL})
	if err != nil {
		log.Panic(err)
	}
	defer fanfare.Close()

	db, err := pgx.Connect(ctx, databaseURL)
	if err != nil {
		log.Panic(err)
	}
	defer db.Close(ctx)
	err = pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		// Update the order here, in the same transaction.
		_, err := tx.Exec(ctx, "select fanfare.send('orders', '4711', 'paid')")
		return err
	})
	if err != nil {
		log.Panic(err)
	}

	order := clientlib.Stream{Channel: "orders", Scope: "4711"}
	sub := fanfare.Client().Subscribe(ctx, order, clientlib.Oldest())
	defer sub.Close()
	for frame, err := range sub.Frames(ctx) {
		if err != nil {
			log.Panic(err)
		}
		fmt.Println(string(frame.Payload)) // paid
		break
	}
}

// Example has no "Output" comment, because go test -short must not need PostgreSQL.
func TestExample(t *testing.T) {
	t.Setenv("DATABASE_URL", pgtest.NewDatabase(t))
	Example()
}
