//go:build e2e

package main

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Run(m)) }

// startDemo starts the demo and parses the NAME=URL pairs that it prints. The names "A",
// "B" and "C" are the application's replicas, and "FANFARE" is the Fanfare server.
func startDemo(t *testing.T, database string) (urls map[string]string, stop func()) {
	t.Helper()
	binary := testenv.Build(t, "cmd/fanfare")
	ctx, cancel := context.WithCancel(t.Context())
	var out testenv.Logs
	var wg sync.WaitGroup
	wg.Go(func() { assert.NoError(t, run(ctx, database, binary, &out)) })
	t.Cleanup(wg.Wait)
	stop = func() {
		cancel()
		wg.Wait()
	}
	testenv.Eventually(t, "the demo to be ready", func() bool { return out.String() != "" })
	urls = map[string]string{}
	for _, match := range regexp.MustCompile(`(\w+)=(http\S+)`).FindAllStringSubmatch(out.String(), -1) {
		urls[match[1]] = match[2]
	}
	return urls, stop
}

func post(t *testing.T, url, form string, wantStatus int) string {
	t.Helper()
	response, err := http.Post(url, "application/x-www-form-urlencoded", strings.NewReader(form))
	require.NoError(t, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, wantStatus, response.StatusCode, "%s", body)
	return string(body)
}

func TestApprovals_ResumeOnAnyReplicaAfterRestart(t *testing.T) {
	database := pgtest.NewDatabase(t)
	urls, stop := startDemo(t, database)
	post(t, urls["A"]+"/expenses", "description=Laptop", http.StatusOK)
	post(t, urls["B"]+"/tasks/1/approve", "by=", http.StatusBadRequest)
	post(t, urls["B"]+"/tasks/2/approve", "by=Ann", http.StatusNotFound)
	post(t, urls["B"]+"/tasks/1/approve", "by=Ann", http.StatusOK)
	stop()

	urls, _ = startDemo(t, database)
	require.Contains(t, post(t, urls["C"]+"/tasks/1/approve", "by=Ben", http.StatusConflict), "TASK_NOT_OPEN")
	post(t, urls["C"]+"/tasks/2/approve", "by=Cleo", http.StatusOK)
	post(t, urls["A"]+"/tasks/2/approve", "by=Dmitri", http.StatusConflict)

	var payments int
	require.NoError(t, pgtest.Dial(t, database).QueryRow(t.Context(), "select count(*) from approvals.payments").Scan(&payments))
	require.Equal(t, 1, payments)

	response, err := http.Get(urls["FANFARE"] + "/v1/frames?channel=expenses&scope=progress")
	require.NoError(t, err)
	defer response.Body.Close()
	var page struct{ Frames []struct{ Payload string } }
	require.NoError(t, json.NewDecoder(response.Body).Decode(&page))
	var progress []string
	for _, frame := range page.Frames {
		progress = append(progress, frame.Payload)
	}
	require.Equal(t, []string{
		"[A] Laptop: waiting for manager (task 1)",
		"[B] Laptop: waiting for finance (task 2)",
		"[C] Laptop: paid, approved by Ann and Cleo",
	}, progress)
}
