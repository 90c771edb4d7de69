package integration

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// Anyone can get a publicly trusted certificate for some host, so without a root certificate,
// verify-ca must check the host name too (GHSA-w722-7wvf-5whx). Each case runs in a process of its
// own, because Go reads the system's roots only once.
func TestCredentials_VerifyCAWithCertificateOfAnotherHost(t *testing.T) {
	parallel(t)
	db, certs := servicetest.NewPostgreSQL(t, "ssl_cert_file=tls.crt", "ssl_key_file=tls.key"), tlstest.New(t)
	certs.RotateForHost(t, "other.test")
	db.Server.CopyFile(certs.Cert)
	db.Server.CopyFile(certs.Key)
	pgtest.Exec(t, pgtest.Dial(t, db.URL), "alter system set ssl = on")
	db.Server.Restart("fast")
	systemRoots := strings.Replace(db.URL, "sslmode=disable", "sslmode=verify-ca", 1)
	ownRoot := systemRoots + "&sslrootcert=" + certs.CA

	const connected, refused = "channel listen", "x509: cannot validate certificate for 127.0.0.1"
	for _, tt := range []struct{ name, store, listenStore, migrate, want string }{
		{"with sslrootcert", ownRoot, ownRoot, "auto", connected},
		{"migration", systemRoots, ownRoot, "auto", refused},
		{"store", systemRoots, ownRoot, "off", refused},
		{"listener", ownRoot, systemRoots, "auto", refused},
	} {
		t.Run(tt.name, func(t *testing.T) {
			cmd := servicetest.Command(t, "serve", "--grpc", "127.0.0.1:0", "--http", "off",
				"--store", tt.store, "--listen-store", tt.listenStore, "--migrate", tt.migrate)
			cmd.Env = []string{"SSL_CERT_FILE=" + certs.CA, "HOME=" + t.TempDir()}
			server := servicetest.Launch(t, cmd)
			match, err := server.AwaitOutput(t.Context(), connected+"|"+refused)
			require.NoError(t, err)
			require.Equal(t, tt.want, match[0])
			if tt.want == refused {
				require.Contains(t, server.Log(), "with sslrootcert")
			}
		})
	}
}
