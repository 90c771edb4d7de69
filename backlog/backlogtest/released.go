package backlogtest

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// SchemaPin identifies the schema that a build of a store installs.
type SchemaPin struct {
	Version    int    // the number of migrations
	Migrations string // a hash of those migrations
	Checksum   string // the checksum that the store records in the database
}

// CheckReleasedSchemas fails if installations of a released version could not use or upgrade
// to the store's schema. released maps each release to its pin, and must include the newest
// release in CHANGELOG.md. migrations and checksum describe the working tree.
//
// Each released version must also have a fixture, whose name starts with store.
func CheckReleasedSchemas(t *testing.T, store string, released map[string]SchemaPin, migrations []string, checksum string) {
	t.Helper()
	pin := func(version int) SchemaPin {
		hash := sha256.Sum256([]byte(strings.Join(migrations[:version], "\x00")))
		return SchemaPin{Version: version, Migrations: fmt.Sprintf("%x", hash[:8]), Checksum: checksum}
	}
	for release, want := range released {
		require.GreaterOrEqual(t, len(migrations), want.Version, "a migration of release %s is missing; restore it", release)
		require.Equal(t, want.Migrations, pin(want.Version).Migrations,
			"a migration of release %s was edited, and existing installations will never run the edit; "+
				"undo it, and make the change in a migration after number %d", release, want.Version)
		if len(migrations) == want.Version {
			require.Equal(t, want.Checksum, checksum,
				"the SQL of release %s was edited, so existing installations would refuse this build; "+
					"add migrations/%04d_topic.sql, even if it holds only a comment", release, want.Version+1)
		}
		require.DirExists(t, filepath.Join(testenv.Root(t), "backlog", "fixtures", "testdata", fmt.Sprintf("%s-%02d", store, want.Version)),
			"release %s has no stored fixture; commit its SQL and run make fixtures", release)
	}
	changelog, err := os.ReadFile(filepath.Join(testenv.Root(t), "CHANGELOG.md"))
	require.NoError(t, err)
	newest := regexp.MustCompile(`(?m)^## (\d\S*)`).FindStringSubmatch(string(changelog))[1]
	require.Contains(t, released, newest, "pin the schema of release %s in this test and in releasedChecksums: %#v", newest, pin(len(migrations)))
}
