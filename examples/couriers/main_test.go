//go:build e2e

package main

import (
	"os"
	"regexp"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

// postgresMain lets TestMain use both browsertest.Run and pgtest.Run.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

func TestMap_ShowsMovingAndParkedCouriers(t *testing.T) {
	example := page
	example.Database, example.Binary, example.Port = pgtest.NewDatabase(t), testenv.Build(t, "cmd/fanfare"), 0
	var out testenv.Logs
	var wg sync.WaitGroup
	wg.Go(func() { assert.NoError(t, example.Run(t.Context(), &out)) })
	t.Cleanup(wg.Wait)
	testenv.Eventually(t, "the example is ready", func() bool { return out.String() != "" })
	tab := browsertest.Start(t).Open(regexp.MustCompile(`http\S+`).FindString(out.String()))
	defer tab.Close()
	const complete = `document.querySelectorAll('circle').length === 200 && document.querySelectorAll('.parked').length === 20`
	tab.Wait("the couriers", complete, "document.body.innerText")
	tab.Reload()
	tab.Wait("the couriers after a reload", complete, "document.body.innerText")
	tab.Run(`window.before = document.querySelector('svg').innerHTML`)
	tab.Wait("a move", `document.querySelector('svg').innerHTML !== before`)
}
