package main

import (
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"html/template"
	"log/slog"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/golang-jwt/jwt/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	maxNameCharacters = 40
	maxBodyCharacters = 4000
	// maxRequestBytes is large enough for the longest message, even if every character is
	// JSON-escaped.
	maxRequestBytes = 64 << 10
	// databaseTimeout limits the total query time of a request.
	databaseTimeout = 10 * time.Second
)

// contentSecurityPolicy blocks inline and third-party scripts, in case HTML in a chat
// message ever reaches the page unescaped.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; " +
	"base-uri 'none'; form-action 'self'; frame-ancestors 'none'"

var (
	roomPattern = regexp.MustCompile(`^[a-z0-9-]{1,40}$`)
	uuidPattern = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)

	//go:embed static
	staticFiles embed.FS

	//go:embed page.html
	pageHTML     string
	pageTemplate = template.Must(template.New("page").Parse(pageHTML))
)

// appServer serves the chat's pages and JSON API. All state is in the database, so any
// number of servers can run at once.
type appServer struct {
	pool      *pgxpool.Pool
	jwtSecret []byte
	// name is recorded with each message that this server stores.
	name string
	// demo makes the page show buttons for killing Fanfare replicas, to demonstrate failover.
	demo   bool
	logger *slog.Logger
}

// handler returns the routes, wrapped with security headers and CSRF protection.
func (s *appServer) handler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /favicon.ico", http.RedirectHandler("/static/icon.svg", http.StatusSeeOther))
	mux.Handle("GET /{$}", http.RedirectHandler("/rooms/lobby", http.StatusSeeOther))
	for pattern, serve := range map[string]http.HandlerFunc{
		"GET /rooms/{room}":           s.handleRoom,
		"GET /rooms/{room}/history":   s.handleHistory,
		"POST /rooms/{room}/messages": s.handleMessage,
	} {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			if !roomPattern.MatchString(r.PathValue("room")) {
				s.handleError(w, r, errRoomNotFound)
				return
			}
			serve(w, r)
		})
	}
	mux.HandleFunc("POST /token", s.handleToken)
	mux.Handle("GET /static/", http.FileServerFS(staticFiles))
	return http.NewCrossOriginProtection().Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		header := w.Header()
		header.Set("Content-Security-Policy", contentSecurityPolicy)
		header.Set("X-Content-Type-Options", "nosniff")
		header.Set("Referrer-Policy", "same-origin")
		header.Set("Cache-Control", "no-store")
		ctx, cancel := context.WithTimeout(r.Context(), databaseTimeout)
		defer cancel()
		mux.ServeHTTP(w, r.WithContext(ctx))
	}))
}

// pageData is the input to the page.html template.
type pageData struct {
	Room             room
	Rooms            []room
	Messages         []storedMessage
	Demo             bool
	MaxName, MaxBody int
}

func (s *appServer) handleRoom(w http.ResponseWriter, r *http.Request) {
	rooms, err := listRooms(r.Context(), s.pool)
	if err != nil {
		s.handleError(w, r, err)
		return
	}
	name := r.PathValue("room")
	i := slices.IndexFunc(rooms, func(r room) bool { return r.Name == name })
	if i < 0 {
		s.handleError(w, r, errRoomNotFound)
		return
	}
	messages, err := loadHistory(r.Context(), s.pool, name)
	if err != nil {
		s.handleError(w, r, err)
		return
	}
	var text strings.Builder
	err = pageTemplate.Execute(&text, pageData{
		Room: rooms[i], Rooms: rooms, Messages: messages,
		Demo: s.demo, MaxName: maxNameCharacters, MaxBody: maxBodyCharacters,
	})
	if err != nil {
		s.handleError(w, r, err)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	fmt.Fprint(w, text.String())
}

func (s *appServer) handleHistory(w http.ResponseWriter, r *http.Request) {
	messages, err := loadHistory(r.Context(), s.pool, r.PathValue("room"))
	if err != nil {
		s.handleError(w, r, err)
		return
	}
	writeJSON(w, http.StatusOK, map[string]any{"messages": append([]storedMessage{}, messages...)})
}

func (s *appServer) handleMessage(w http.ResponseWriter, r *http.Request) {
	var m message
	if !decodeJSON(w, r, &m) {
		return
	}
	if err := m.validate(); err != nil {
		writeError(w, http.StatusBadRequest, err)
		return
	}
	m.Sent, m.Server = time.Now().UTC().Truncate(time.Millisecond), s.name
	stored, err := postMessage(r.Context(), s.pool, r.PathValue("room"), m)
	if err != nil {
		s.handleError(w, r, err)
		return
	}
	writeJSON(w, http.StatusCreated, map[string]string{"position": stored.Position()})
}

// handleToken issues a Fanfare token. The chat has no accounts, so the caller chooses the
// subject. A real application takes the subject from the user's session.
func (s *appServer) handleToken(w http.ResponseWriter, r *http.Request) {
	var user struct{ Name string }
	if !decodeJSON(w, r, &user) {
		return
	}
	name, err := validateText("name", user.Name, maxNameCharacters, "")
	if strings.HasPrefix(name, "service:") { // a user must not share a service's quota and revocations
		err = errors.New(`invalid name: the prefix "service:" is reserved`)
	}
	if err != nil {
		writeError(w, http.StatusBadRequest, err)
		return
	}
	rooms, err := listRooms(r.Context(), s.pool)
	if err != nil {
		s.handleError(w, r, err)
		return
	}
	// Grant exact scopes. With a wildcard, a user could create any number of streams.
	var messages, typing []map[string]string
	for _, room := range rooms {
		messages = append(messages, map[string]string{"channel": channel, "scope": room.Name})
		typing = append(typing, map[string]string{"channel": "chat/typing", "scope": room.Name})
	}
	token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, jwt.MapClaims{
		"sub": name, "iat": time.Now().Unix(), "exp": time.Now().Add(15 * time.Minute).Unix(),
		"fanfare": map[string]any{"subscribe": slices.Concat(messages, typing), "presence": messages, "ephemeral": typing},
	}).SignedString(s.jwtSecret)
	if err != nil {
		s.handleError(w, r, err)
		return
	}
	writeJSON(w, http.StatusOK, map[string]string{"token": token})
}

// decodeJSON decodes the request body into dst. On failure it writes an error response
// and returns false.
func decodeJSON(w http.ResponseWriter, r *http.Request, dst any) bool {
	decoder := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxRequestBytes))
	err := decoder.Decode(dst)
	if tooLarge := (*http.MaxBytesError)(nil); errors.As(err, &tooLarge) {
		writeError(w, http.StatusRequestEntityTooLarge, fmt.Errorf("request body too large: limit is %d bytes", tooLarge.Limit))
		return false
	}
	if err != nil {
		writeError(w, http.StatusBadRequest, errors.New("invalid JSON in request body"))
		return false
	}
	return true
}

// validate checks the client-supplied fields and trims their whitespace.
func (m *message) validate() (err error) {
	if !uuidPattern.MatchString(m.Key) {
		return errors.New("invalid key: must be a lowercase UUID")
	}
	if m.Author, err = validateText("author", m.Author, maxNameCharacters, ""); err != nil {
		return err
	}
	m.Body, err = validateText("body", m.Body, maxBodyCharacters, "\n\t")
	return err
}

// validateText trims text and checks its length. It rejects control characters, because
// they are unprintable and PostgreSQL cannot store NUL. The characters in allowedControls
// are exempt.
func validateText(field, text string, maxCharacters int, allowedControls string) (string, error) {
	text = strings.TrimSpace(text)
	n := utf8.RuneCountInString(text)
	if n < 1 || n > maxCharacters {
		return "", fmt.Errorf("invalid %s: %d characters, must be 1 to %d", field, n, maxCharacters)
	}
	for _, c := range text {
		if unicode.IsControl(c) && !strings.ContainsRune(allowedControls, c) {
			return "", fmt.Errorf("invalid %s: contains control character %U", field, c)
		}
	}
	return text, nil
}

// handleError maps err to an HTTP response. Database errors are logged but not shown to
// the client.
func (s *appServer) handleError(w http.ResponseWriter, r *http.Request, err error) {
	switch {
	case errors.Is(err, errRoomNotFound):
		writeError(w, http.StatusNotFound, err)
	case errors.Is(err, errKeyReused):
		writeError(w, http.StatusConflict, err)
	case r.Context().Err() != nil && !errors.Is(r.Context().Err(), context.DeadlineExceeded):
		// The client disconnected, so no response is needed.
	default:
		s.logger.Error("request failed", "method", r.Method, "path", r.URL.Path, "error", err)
		w.Header().Set("Retry-After", "1")
		writeError(w, http.StatusServiceUnavailable, errors.New("database unavailable; try again"))
	}
}

func writeError(w http.ResponseWriter, status int, err error) {
	writeJSON(w, status, map[string]string{"error": err.Error()})
}

func writeJSON(w http.ResponseWriter, status int, value any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(value) // fails only if the client disconnected
}
