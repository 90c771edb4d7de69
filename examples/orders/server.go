package main

import (
	"embed"
	"log"
	"net/http"

	"github.com/jackc/pgx/v5/pgxpool"
)

var (
	//go:embed schema.sql
	schema string
	//go:embed static
	static embed.FS
)

// snapshotSQL returns the orders and the stream's position. A browser that subscribes after that
// position receives every change that the returned orders do not include.
const snapshotSQL = `select fanfare.snapshot('orders', '')`

func addRoutes(mux *http.ServeMux, pool *pgxpool.Pool) {
	mux.HandleFunc("GET /snapshot", func(w http.ResponseWriter, r *http.Request) {
		var snapshot []byte
		if err := pool.QueryRow(r.Context(), snapshotSQL).Scan(&snapshot); err != nil {
			log.Printf("read orders: %v", err)
			http.Error(w, "cannot read the orders", http.StatusServiceUnavailable)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Cache-Control", "no-store")
		_, _ = w.Write(snapshot)
	})
}
