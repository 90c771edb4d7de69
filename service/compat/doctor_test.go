//go:build compat

package compat

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

func TestDoctor_Poolers(t *testing.T) {
	t.Parallel()
	for _, pgBouncerVersion := range []string{"OLD", "NEW"} {
		t.Run(pgBouncerVersion, func(t *testing.T) {
			t.Parallel()
			directURL := servicetest.MigrateDatabase(t, pgtest.NewDatabase(t))
			setUnusualDefaults(t, directURL)
			require.Regexp(t, "^ok", servicetest.RunDoctor(t, startPgBouncer(t, pgBouncerVersion, "session", directURL))["notify"])
			poolerURL := startPgBouncer(t, pgBouncerVersion, "transaction", directURL)
			results := servicetest.RunDoctor(t, poolerURL)
			require.Regexp(t, "^ok.*points to a pooler", results["pooler"])
			require.Regexp(t, "^fail.*transaction mode", results["notify"])
			results = servicetest.RunDoctor(t, poolerURL+"&default_query_exec_mode=cache_statement", "--listen-store", directURL)
			require.Regexp(t, "^warn", results["pooler"])
			require.NotContains(t, fmt.Sprint(results), "fail:")

			directURL = servicetest.MigrateDatabase(t, pgtest.NewDatabase(t))
			setTraps(t, directURL)
			results = servicetest.RunDoctor(t, startPgBouncer(t, pgBouncerVersion, "transaction", directURL))
			require.Regexp(t, "^fail.*transaction mode", results["notify"])
			delete(results, "notify")
			require.NotRegexp(t, "fail:|skip:", fmt.Sprint(results))
			pgtest.RequireNoTrapCalled(t, directURL)
		})
	}
}
