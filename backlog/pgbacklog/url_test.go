package pgbacklog

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestRedactURL_NamesDatabaseWithoutCredentials(t *testing.T) {
	t.Setenv("PGDATABASE", "")
	for url, want := range map[string]string{
		"postgres://u:secret@db:5432/app?sslpassword=secret":    "postgres://db:5432/app",
		"postgres://u:secret@a:1,b:2/app":                       "postgres://a:1,b:2/app",
		"postgres://?host=db&port=1&dbname=app&password=secret": "postgres://db:1/app",
		"postgres://app:secret@db:1":                            "postgres://db:1/app",
	} {
		assert.Equal(t, want, RedactURL(url), url)
	}
}
