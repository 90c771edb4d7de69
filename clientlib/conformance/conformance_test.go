//go:build e2e

// Package conformance_test checks that clients in any language follow the protocol. Each
// client is driven by an agent, a child process that takes JSON commands. See README.md
// for the agent protocol and the case format.
package conformance_test

import (
	"bytes"
	"embed"
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// agentEnvVar holds a space-separated command to test instead of the built-in agents.
const agentEnvVar = "FANFARE_CONFORMANCE_AGENT"

// agentsDir holds the installed agents, which all tests share.
var agentsDir string

func TestMain(m *testing.M) {
	var err error
	if agentsDir, err = os.MkdirTemp("", "fanfare-agents"); err != nil {
		log.Fatal(err)
	}
	code := pgtest.Run(m)
	_ = os.RemoveAll(agentsDir)
	os.Exit(code)
}

// lastChannelID gives each case a unique channel.
var lastChannelID atomic.Int64

// TestConformance runs every case with every agent.
func TestConformance(t *testing.T) {
	testCases, err := loadCases()
	require.NoError(t, err)
	// Authentication cases do not stop replicas, so all agents share one cluster for them.
	authCluster := newCluster(t, authFlags(t)...)
	for name, command := range agentCommands(t) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			modes := []string{"subscribe"}
			if startAgent(t, command, authCluster.addresses(), false, nil).supports("session") {
				modes = append(modes, "session")
			}
			for _, mode := range modes {
				t.Run(mode, func(t *testing.T) {
					t.Parallel()
					runCases(t, authCluster, command, testCases, mode == "session")
				})
			}
		})
	}
}

// A client must refuse a URL at once, instead of retrying its DNS lookup.
func TestInvalidAddress(t *testing.T) {
	for name, command := range agentCommands(t) {
		for _, target := range []string{"http://localhost:7420", "grpc://localhost:7420", "localhost:7420/", "dns:///localhost:7420/"} {
			agent := exec.CommandContext(t.Context(), command[0], command[1:]...)
			agent.Stdin = strings.NewReader(fmt.Sprintf(`{"op":"connect","targets":[%q]}`+"\n", target))
			output, _ := agent.CombinedOutput() // an agent may exit with the constructor's error
			assert.Contains(t, string(output), "HOST:PORT", "%s with %s", name, target)
			assert.NotContains(t, string(output), `"connected"`, "%s with %s", name, target)
		}
	}
}

// runCases runs cases serially on a new cluster. Authentication cases mostly wait for a
// token to expire, so they run in the background on authCluster.
func runCases(t *testing.T, authCluster *cluster, command []string, testCases map[string]testCase, session bool) {
	ownCluster := newCluster(t)
	var background sync.WaitGroup
	defer background.Wait()
	for name, tc := range testCases {
		if len(tc.Tokens) > 0 {
			background.Go(func() {
				t.Run(name, func(t *testing.T) { runCase(t, authCluster, command, tc, session) })
			})
		}
	}
	for _, name := range slices.Sorted(maps.Keys(testCases)) {
		if tc := testCases[name]; len(tc.Tokens) == 0 {
			t.Run(name, func(t *testing.T) { runCase(t, ownCluster, command, tc, session) })
		}
	}
}

func runCase(t *testing.T, c *cluster, command []string, tc testCase, session bool) {
	c.start(t)
	a := startAgent(t, command, c.addresses(), session, tc.Tokens)
	r := &runner{
		t: t, cluster: c, agent: a, renewsWithoutReconnect: session && len(tc.Tokens) > 0,
		channel:      fmt.Sprintf("conformance/%d", lastChannelID.Add(1)),
		published:    make(map[string][]frameRecord),
		scopes:       make(map[string]string),
		closed:       make(map[string]bool),
		maps:         make(map[string]*liveMap),
		disconnected: make(map[string]bool),
	}
	defer r.publishers.Wait()
	if tc.ReissueTokens {
		defer r.reissueTokens(time.Duration(tc.BackdateTokens))()
	}
	for _, step := range tc.Steps {
		r.runStep(step)
	}
}

// agentCommands returns the commands of the agents to test, by language.
func agentCommands(t *testing.T) map[string][]string {
	if command := os.Getenv(agentEnvVar); command != "" {
		return map[string][]string{"custom": strings.Fields(command)}
	}
	installDir := installAgent(t, "python")
	python, script := filepath.Join(installDir, "bin", "python"), filepath.Join(installDir, "conformance_agent.py")
	return map[string][]string{
		"go":             {testenv.Build(t, "clientlib/conformance/goagent")},
		"python":         {python, script},
		"python asyncio": {python, script, "asyncio"},
		"typescript":     {"node", filepath.Join(installAgent(t, "typescript"), "agent.mjs")},
	}
}

// installations maps an installation script to a func() (string, error) that runs it once.
var installations sync.Map

// installAgent installs a client's built package and its agent, and returns their directory.
func installAgent(t *testing.T, language string) string {
	script := filepath.Join(testenv.Root(t), "clientlib", language, "install-agent.sh")
	install, _ := installations.LoadOrStore(script, sync.OnceValues(func() (string, error) {
		dir, err := os.MkdirTemp(agentsDir, language)
		if err != nil {
			return "", err
		}
		if output, err := exec.Command(script, dir).CombinedOutput(); err != nil {
			return "", fmt.Errorf("%s: %w\n%s", script, err, output)
		}
		return dir, nil
	}))
	dir, err := install.(func() (string, error))()
	require.NoError(t, err)
	return dir
}

//go:embed cases/*.json
var cases embed.FS

// testCase is a conformance case, in the format described in README.md.
type testCase struct {
	About string `json:"about"`
	// Tokens lists the lifetimes of the agent's tokens. If set, servers require
	// authentication.
	Tokens []duration `json:"tokens"`
	// ReissueTokens keeps replacing the agent's token with a new one, whose subject is the
	// case's channel.
	ReissueTokens bool `json:"reissue_tokens"`
	// BackdateTokens is how far the "iat" claim of those tokens is set back.
	BackdateTokens duration `json:"backdate_tokens"`
	Steps          []step   `json:"steps"`
}

// step is one action of a test case. Exactly one field is set.
type step struct {
	Publish         *publishStep   `json:"publish,omitempty"`
	PublishBatch    *batchStep     `json:"publish_batch,omitempty"`
	Pipeline        *pipelineStep  `json:"pipeline,omitempty"`
	Call            *callStep      `json:"call,omitempty"`
	Generate        *generateStep  `json:"generate,omitempty"`
	AwaitGenerate   bool           `json:"await_generate,omitempty"`
	Close           *scopeStep     `json:"close,omitempty"`
	LimitBacklog    *backlogStep   `json:"limit_backlog,omitempty"`
	Subscribe       *subscribeStep `json:"subscribe,omitempty"`
	Watch           *watchStep     `json:"watch,omitempty"`
	WatchPresence   *subscribeStep `json:"watch_presence,omitempty"`
	ChangePresence  *presenceStep  `json:"change_presence,omitempty"`
	Unsubscribe     *string        `json:"unsubscribe,omitempty"`
	Expect          *expectStep    `json:"expect,omitempty"`
	Kill            *replicaStep   `json:"kill,omitempty"`
	Drain           *replicaStep   `json:"drain,omitempty"`
	RestartReplicas bool           `json:"restart_replicas,omitempty"`
}

// publishStep publishes one frame through the agent.
type publishStep struct {
	Scope       string            `json:"scope"`
	Payload     payload           `json:"payload"`
	ContentType string            `json:"content_type"`
	EventType   string            `json:"event_type"`
	Headers     map[string]string `json:"headers"`
	Key         string            `json:"idempotency_key"`
	Expected    *string           `json:"expected_sequence"`
	Ephemeral   bool              `json:"ephemeral"`
	Seal        bool              `json:"seal"`
	// Error is the expected CODE/REASON, if any.
	Error string `json:"error"`
	// DuplicateOf is the number of the earlier frame with the same key, if any.
	DuplicateOf int `json:"duplicate_of"`
}

type batchStep struct {
	Frames []publishStep `json:"frames"`
	Error  string        `json:"error"`
}

// pipelineStep publishes frames through the agent's ordered publisher. The last frame seals
// the stream.
type pipelineStep struct {
	Scope  string `json:"scope"`
	Frames int    `json:"frames"`
	// KillAfter, if not zero, is the number of frames after which the runner kills the
	// replica that clients prefer for publishing.
	KillAfter int `json:"kill_after"`
	// DrainAfter is like KillAfter, but the replica shuts down gracefully.
	DrainAfter int `json:"drain_after"`
}

// callStep makes the agent seal, close, inspect or read a stream, or revoke its own subject.
type callStep struct {
	Op    string `json:"op"`
	Scope string `json:"scope"`
	After string `json:"after"`
	Limit int    `json:"limit"`
	// Result, Frames and Error describe the expected response.
	Result map[string]any `json:"result"`
	Frames string         `json:"frames"`
	Error  string         `json:"error"`
}

// generateStep publishes frames directly to a replica, bypassing the client under test.
type generateStep struct {
	Scope      string   `json:"scope"`
	Frames     int      `json:"frames"`
	Bytes      int      `json:"bytes"`
	Every      duration `json:"every"`
	Background bool     `json:"background"`
	// Missed keeps the client disconnected until the frames are stored.
	Missed bool `json:"missed"`
}

type scopeStep struct {
	Scope string `json:"scope"`
	// Missed keeps the client disconnected until the stream is closed.
	Missed bool `json:"missed"`
}

// backlogStep bounds the backlog of the case's streams.
type backlogStep struct {
	Frames uint64 `json:"frames"`
}

type subscribeStep struct {
	ID    string          `json:"id"`
	Scope string          `json:"scope"`
	Start json.RawMessage `json:"start"`
	Join  map[string]any  `json:"join"`
}

// replicaStep selects all replicas, or the replica that serves the subscription to the
// scope named in ReplicaServing.
type replicaStep struct {
	ReplicaServing string `json:"replica_serving"`
	All            bool   `json:"all_replicas"`
}

// expectStep lists a subscription's next events.
type expectStep struct {
	ID string `json:"id"`
	// If AwaitReconnect is true, the step also waits until the subscription has been interrupted and
	// has caught up again.
	AwaitReconnect bool          `json:"await_reconnect"`
	Events         []expectation `json:"events"`
}

// expectation describes an expected subscription event. Exactly one field is set.
type expectation struct {
	Subscribed map[string]any `json:"subscribed,omitempty"`
	// Interrupted matches one or more interruptions.
	Interrupted bool `json:"interrupted,omitempty"`
	// Revoked is like Interrupted, but the first interruption must be due to a revocation.
	Revoked bool `json:"revoked,omitempty"`
	// Frames is a frame number ("N") or a range ("FROM-TO"). A scope's frames are numbered
	// from 1 in publish order.
	Frames   string         `json:"frames,omitempty"`
	CaughtUp string         `json:"caught_up,omitempty"`
	Gap      map[string]any `json:"gap,omitempty"`
	Presence map[string]any `json:"presence,omitempty"`
	Map      *wantedMap     `json:"map,omitempty"`
	Closed   string         `json:"closed,omitempty"`
	Sealed   string         `json:"sealed,omitempty"`
	Ended    bool           `json:"ended,omitempty"`
	Error    string         `json:"error,omitempty"`
}

// payload is a JSON string, or {"bytes": N} for N generated bytes.
type payload []byte

func (p *payload) UnmarshalJSON(raw []byte) error {
	var text string
	if err := json.Unmarshal(raw, &text); err == nil {
		*p = payload(text)
		return nil
	}
	var generated struct {
		Bytes int `json:"bytes"`
	}
	if err := decodeStrict(raw, &generated); err != nil {
		return err
	}
	*p = generatePayload(generated.Bytes, 0)
	return nil
}

// generatePayload returns n bytes that depend on seed. The multiplier is an arbitrary odd
// number, so each block of 256 bytes contains every byte value.
func generatePayload(n, seed int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(i*167 + i/256 + seed)
	}
	return b
}

type duration time.Duration

func (d *duration) UnmarshalJSON(raw []byte) error {
	var text string
	if err := json.Unmarshal(raw, &text); err != nil {
		return err
	}
	parsed, err := time.ParseDuration(text)
	*d = duration(parsed)
	return err
}

// decodeStrict rejects unknown fields, because a misspelled expectation would always
// pass.
func decodeStrict(raw []byte, v any) error {
	decoder := json.NewDecoder(bytes.NewReader(raw))
	decoder.DisallowUnknownFields()
	return decoder.Decode(v)
}

// loadCases returns the cases by name.
func loadCases() (map[string]testCase, error) {
	entries, err := cases.ReadDir("cases")
	if err != nil {
		return nil, err
	}
	testCases := make(map[string]testCase)
	for _, e := range entries {
		raw, err := cases.ReadFile(path.Join("cases", e.Name()))
		if err != nil {
			return nil, err
		}
		var tc testCase
		if err := decodeStrict(raw, &tc); err != nil {
			return nil, fmt.Errorf("%s: %w", e.Name(), err)
		}
		if len(tc.Steps) == 0 || tc.About == "" {
			return nil, fmt.Errorf(`%s: the fields "steps" and "about" are required`, e.Name())
		}
		testCases[strings.TrimSuffix(e.Name(), ".json")] = tc
	}
	return testCases, nil
}
