package pgbacklog

import (
	"fmt"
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

func TestConfig_UnescapedPasswordIsNotQuoted(t *testing.T) {
	for _, password := range []string{"p@secret", "p@secret/x", "p@secret?x", "1/secret", "secret/x", "p@secret@x"} {
		url := "postgres://u:" + password + "@db/app"
		err := Config{URL: url}.Check()
		assert.ErrorContains(t, err, "%40", url)
		assert.NotContains(t, fmt.Sprint(err, RedactURL(url)), "secret")
	}
	for _, url := range []string{"postgres://u:p%40x@db/app", "postgres://db/app?user=a@b&password=c@d", "postgres://u@db?password=c@d", "password=a@b@c"} {
		assert.NoError(t, Config{URL: url}.Check(), url)
	}
}
