// The application that the Go section of docs/guides/own-backend.md assumes. The test appends that
// section's code. The arguments are the address and the database URL.
package main

import (
	"context"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/failover"
)

var pool = must(pgxpool.New(context.Background(), os.Args[2]))

func main() {
	mux := http.NewServeMux()
	server := &http.Server{Handler: mux}
	if err := serveEvents(server, mux, os.Args[2]); err != nil {
		log.Fatal(err)
	}
	mux.HandleFunc("POST /orders", func(w http.ResponseWriter, r *http.Request) {
		err := pgx.BeginFunc(r.Context(), pool, func(tx pgx.Tx) error {
			return sendOrder(r.Context(), tx, r.FormValue("tenant"), r.FormValue("order"))
		})
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})
	listener := must(net.Listen("tcp", os.Args[1]))
	fmt.Println("listening")
	log.Fatal(server.Serve(listener))
}

func sessionTenant(r *http.Request) (tenant string, err error) {
	err = pool.QueryRow(r.Context(), "select coalesce((select tenant from sessions where id = $1), '')", r.Header.Get("Session")).Scan(&tenant)
	return tenant, err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
