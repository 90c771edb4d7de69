package main

import (
	"embed"
	"log"
	"net/http"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/clientlib/browser"
)

var (
	//go:embed schema.sql
	schema string
	//go:embed static
	static embed.FS
)

// snapshotSQL reads the orders and the stream's newest position in one statement, so both come
// from the same database snapshot. A browser that subscribes after that position therefore
// receives every change that the returned orders do not include. $1 is the Fanfare server's URL.
const snapshotSQL = `
select json_build_object('server', $1::text, 'position', fanfare.head('orders', ''), 'orders', coalesce(json_agg(o), '[]'))
  from shop.orders o`

func newHandler(pool *pgxpool.Pool, fanfareURL string) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) { http.ServeFileFS(w, r, static, "static/index.html") })
	mux.Handle("GET /static/", http.FileServerFS(static))
	mux.Handle("GET /fanfare.js", browser.Handler())
	mux.HandleFunc("GET /snapshot", func(w http.ResponseWriter, r *http.Request) {
		var snapshot []byte
		if err := pool.QueryRow(r.Context(), snapshotSQL, fanfareURL).Scan(&snapshot); err != nil {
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
