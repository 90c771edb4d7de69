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

// snapshotSQL reads the orders and the stream's newest position in one statement, so both come
// from the same database snapshot. A browser that subscribes after that position therefore
// receives every change that the returned orders do not include.
const snapshotSQL = `
select json_build_object('position', fanfare.head('orders', ''), 'rows', coalesce(json_agg(o), '[]'))
  from shop.orders o`

func newHandler(pool *pgxpool.Pool, fanfareURL string) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) { http.ServeFileFS(w, r, static, "static/index.html") })
	mux.Handle("GET /static/", http.FileServerFS(static))
	// The module connects to the server that it was loaded from.
	mux.Handle("GET /fanfare.js", http.RedirectHandler(fanfareURL+"/fanfare.js", http.StatusSeeOther))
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
	return mux
}
