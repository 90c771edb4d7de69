//go:build compat

package compat

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// call describes one call of a Fanfare SQL function. Every call uses the channel "c",
// and "s" as the stream's scope or the task's group.
type call struct {
	function    string // the function's name; batch functions are called with one-element arrays
	payloadType string // the payload's type in the driver's language: text, json or bytes
	payload     string
	mayFail     bool // the call may be rejected, but must not alter the payload
}

// driver runs the calls through a SQL driver with its default settings and returns "ok"
// or an error for each.
type driver func(t *testing.T, url string, calls []call) []string

const takeTaskSQL = `delete from fanfare.tasks where id = (select min(id) from fanfare.tasks) returning payload, content_type`

func TestDrivers_PayloadsArriveUnchanged(t *testing.T) {
	t.Parallel()
	calls := payloadCalls()
	for name, run := range map[string]driver{
		"pgx":           callWithPgx,
		"node-postgres": externalDriver("node", "testdata/publish.cjs"),
		"psycopg":       externalDriver("python3", "testdata/publish.py"),
		"JDBC":          externalDriver("java", "testdata/Publish.java"),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			url := pgtest.NewDatabase(t)
			client := clienttest.New(t, servicetest.Start(t, url).Addr)
			sub := subscribe(t, client, clientlib.Stream{Channel: "c", Scope: "s"})
			results := run(t, url, calls)
			require.Len(t, results, len(calls))
			conn := pgtest.Dial(t, url)
			for i, c := range calls {
				label := fmt.Sprintf("%s(%s %.40q)", c.function, c.payloadType, c.payload)
				if results[i] != "ok" {
					assert.True(t, c.mayFail, "%s: %s", label, results[i])
					continue
				}
				frame := &clientlib.Frame{}
				if strings.HasPrefix(c.function, "enqueue") {
					require.NoError(t, conn.QueryRow(t.Context(), takeTaskSQL).Scan(&frame.Payload, &frame.ContentType), label)
				} else {
					frame = next[*clientlib.Frame](t, sub)
				}
				if c.payloadType == "json" {
					assert.JSONEq(t, c.payload, string(frame.Payload), label)
					assert.Equal(t, "application/json", frame.ContentType, label)
				} else {
					assert.Equal(t, c.payload, string(frame.Payload), label)
				}
			}
		})
	}
}

func payloadCalls() []call {
	var everyByte []byte
	for b := range 256 {
		everyByte = append(everyByte, byte(b))
	}
	documents := []string{`{"t":"C:\\new"}`, `{"q":"\"\n\u00e9😀"}`, `[1,null,{}]`, `[]`, `"s"`, `null`}
	texts := append([]string{"", `\074b\076`, `\x4142`, `\`, "NULL", " 'é😀\r\n", strings.Repeat(`\\é`, 5000)}, documents...)
	var calls []call
	add := func(function, payloadType string, mayFail bool, payloads ...string) {
		for _, payload := range payloads {
			calls = append(calls, call{function, payloadType, payload, mayFail})
		}
	}
	add("publish", "bytes", true, `\074`, "a\x00b", "\xff")
	add("publish_json", "json", false, documents...)
	// The test expects frames in call order. The send functions deliver asynchronously, so
	// they come last; otherwise a frame from a later publish could arrive first.
	for _, function := range []string{"publish", "publish_ephemeral", "publish_batch", "enqueue", "send"} {
		add(function, "text", true, "a\x00b")
		add(function, "text", false, texts...)
		add(function+"_bytes", "bytes", false, append(texts, string(everyByte))...)
	}
	add("send_json", "json", false, documents...)
	add("enqueue_json", "json", false, documents...)
	return calls
}

func callWithPgx(t *testing.T, url string, calls []call) (results []string) {
	conn := pgtest.Dial(t, url)
	for _, c := range calls {
		value := map[string]any{"text": c.payload, "json": json.RawMessage(c.payload), "bytes": []byte(c.payload)}[c.payloadType]
		arguments := "('c', 's', $1)"
		if strings.Contains(c.function, "batch") {
			arguments, value = "('{c}', '{s}', $1)", []any{value}
		}
		result := "ok"
		if _, err := conn.Exec(t.Context(), "select fanfare."+c.function+arguments, value); err != nil {
			result = err.Error()
		}
		results = append(results, result)
	}
	return results
}

// externalDriver runs a program that takes the URL as its argument, reads lines of the
// form FUNCTION,TYPE,HEX_PAYLOAD and prints one result per line.
func externalDriver(interpreter, program string) driver {
	return func(t *testing.T, url string, calls []call) []string {
		var input strings.Builder
		for _, c := range calls {
			fmt.Fprintf(&input, "%s,%s,%x\n", c.function, c.payloadType, c.payload)
		}
		cmd := exec.CommandContext(t.Context(), interpreter, program, url)
		cmd.Stdin, cmd.Stderr = strings.NewReader(input.String()), t.Output()
		output, err := cmd.Output()
		require.NoError(t, err, "if the driver is missing, run make test-compat to install it")
		return strings.Split(strings.TrimSpace(string(output)), "\n")
	}
}
