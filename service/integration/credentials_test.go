package integration

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// A replica rereads the credentials file whenever it opens a database connection, so the
// password can be changed without a restart.
func TestCredentials_ReadForEachConnection(t *testing.T) {
	parallel(t)
	for _, tt := range []struct{ name, urlParameter, fileFormat string }{
		{"password file", "passfile=", "*:*:*:app:%s\n"},
		{"service file", "service=main&servicefile=", "[main]\npassword=%s\n"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			parallel(t)
			db := servicetest.NewPostgreSQL(t)
			admin := pgtest.Dial(t, db.URL)
			pgtest.Exec(t, admin, "create role app superuser login")
			require.NoError(t, os.WriteFile(pgtest.Query[string](t, admin, "show hba_file"), []byte("host all all all password\n"), 0o600))
			pgtest.Exec(t, admin, "select pg_reload_conf()")
			testenv.Eventually(t, "the server to require a password", func() bool {
				conn, err := pgx.Connect(t.Context(), db.URL)
				if err == nil {
					require.NoError(t, conn.Close(t.Context()))
				}
				return err != nil
			})
			file := filepath.Join(t.TempDir(), "credentials")
			rotatePassword := func(password string) {
				pgtest.Exec(t, admin, "alter role app password '"+password+"'")
				require.NoError(t, os.WriteFile(file, fmt.Appendf(nil, tt.fileFormat, password), 0o600))
				pgtest.Exec(t, admin, "select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'app'")
			}
			rotatePassword("old")
			db.URL = strings.Replace(db.URL, "postgres@", "app@", 1) + "&" + tt.urlParameter + file
			fx := newFixture(t, db, noPeriodicResync)
			sub := fx.subscribe(live(testStream))

			fx.forceReconnect(func() { rotatePassword("new") })
			fx.publishWithRetry(durable(testStream, "rotated"))
			sub.requirePayloads("rotated")
		})
	}
}

// Vault creates a new role and drops the old one, whose sessions stay open without privileges.
func TestCredentials_RoleReplaced(t *testing.T) {
	parallel(t)
	db := servicetest.NewPostgreSQL(t)
	admin := pgtest.Dial(t, db.URL)
	require.NoError(t, pgbacklog.Migrate(t.Context(), db.URL, "", nil))
	pgtest.Exec(t, admin, `create role server; grant usage on schema fanfare to server; grant execute on all functions in schema fanfare to server;
		grant select, insert, update, delete on all tables in schema fanfare to server`)
	file := filepath.Join(t.TempDir(), "credentials")
	createRole := func(name string) {
		pgtest.Exec(t, admin, "create role "+name+" login in role server")
		require.NoError(t, os.WriteFile(file, []byte("[main]\nuser="+name+"\n"), 0o600))
	}
	createRole("v1")
	db.URL = strings.Replace(db.URL, "postgres@", "", 1) + "&service=main&servicefile=" + file
	fx := newFixture(t, db, noPeriodicResync)
	sub := fx.subscribe(live(testStream))

	createRole("v2")
	pgtest.Exec(t, admin, "drop role v1")
	pgtest.Exec(t, admin, "select fanfare.send($1, $2, 'during')", testStream.Channel, testStream.Scope)
	sub.requirePayloads("during")
	fx.publishWithRetry(durable(testStream, "after"))
	sub.requirePayloads("after")
}

// Rotation replaces the CA too, so the old certificate and the old CA both stop working.
func TestCredentials_ClientCertificate(t *testing.T) {
	parallel(t)
	for name, otherHosts := range map[string]string{"first host": "", "fallback host": "127.0.0.1:1,"} {
		t.Run(name, func(t *testing.T) {
			parallel(t)
			db, certs := servicetest.NewPostgreSQL(t, "ssl_ca_file=ca.crt", "ssl_cert_file=tls.crt", "ssl_key_file=tls.key"), tlstest.New(t)
			admin := pgtest.Dial(t, db.URL)
			pgtest.Exec(t, admin, `create role "tls.crt" superuser login`) // the certificate's common name
			pgtest.Exec(t, admin, "alter system set ssl = on")
			require.NoError(t, os.WriteFile(pgtest.Query[string](t, admin, "show hba_file"), []byte("hostssl all all all cert\n"), 0o600))
			db.URL = strings.NewReplacer("postgres@", "tls.crt@"+otherHosts, "sslmode=disable",
				"sslmode=verify-full&sslrootcert="+certs.CA+"&sslcert="+certs.Cert+"&sslkey="+certs.Key).Replace(db.URL)
			rotateCertificates := func() {
				certs.Rotate(t)
				for _, file := range []string{certs.CA, certs.Cert, certs.Key} {
					db.Server.CopyFile(file)
				}
				pgtest.Exec(t, admin, "select pg_reload_conf()")
				testenv.Eventually(t, "the server to accept the new certificate", func() bool {
					conn, err := pgx.Connect(t.Context(), db.URL)
					return err == nil && conn.Close(t.Context()) == nil
				})
				pgtest.Exec(t, admin, "select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'tls.crt'")
			}
			rotateCertificates()
			withoutCA := strings.Replace(db.URL, "&sslrootcert="+certs.CA, "", 1)
			require.ErrorContains(t, pgbacklog.Migrate(t.Context(), withoutCA, "", nil), "set sslrootcert")
			require.ErrorContains(t, pgbacklog.Migrate(t.Context(), withoutCA+"&sslrootcert=missing.pem", "", nil), "a file that cannot be read")
			fx := newFixture(t, db, noPeriodicResync)
			sub := fx.subscribe(live(testStream))

			fx.forceReconnect(rotateCertificates)
			fx.publishWithRetry(durable(testStream, "rotated"))
			sub.requirePayloads("rotated")
		})
	}
}
