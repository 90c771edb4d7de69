//go:build deploy && release

package dev_test

import (
	"crypto/x509"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const module = "github.com/fanfare-io/fanfare"

// sandbox is an empty directory in which a test installs the artifacts of "make release".
// Its server has a loopback address of its own, which replaces 127.0.0.1 in the examples.
type sandbox struct {
	t                *testing.T
	dir, ip, version string
	env              []string
}

func newSandbox(t *testing.T) *sandbox {
	s := &sandbox{t: t, dir: t.TempDir(), ip: testenv.FreeIP(t), version: run(t, exec.Command("dev/version.sh"))}
	s.env = append(os.Environ(), "RELEASE="+testenv.Root(t)+"/bin/release", "VERSION="+s.version,
		"PATH="+s.dir+"/bin:"+os.Getenv("PATH"), "PYTHONPATH=", "NODE_PATH=", "no_proxy="+s.ip, "XDG_DATA_HOME="+s.dir,
		"FANFARE_GRPC="+s.ip+":7420", "FANFARE_HTTP="+s.ip+":7480", "FANFARE_SERVER="+s.ip+":7420")
	return s
}

func (s *sandbox) command(script string) *exec.Cmd {
	cmd := exec.Command("bash", "-euc", script)
	cmd.Dir, cmd.Env = s.dir, s.env
	return cmd
}

func (s *sandbox) run(script string) string {
	s.t.Helper()
	return run(s.t, s.command(script))
}

// await starts a command, which may keep running, and waits until its output matches pattern.
func (s *sandbox) await(command, pattern string) *servicetest.Process {
	s.t.Helper()
	process := servicetest.Launch(s.t, s.command("exec "+command))
	_, err := process.AwaitOutput(s.t.Context(), pattern)
	require.NoError(s.t, err)
	return process
}

// example is like codeBlock, but uses the sandbox's address.
func (s *sandbox) example(document, language, text string) string {
	s.t.Helper()
	return strings.ReplaceAll(testenv.ReadDoc(s.t, document).Block(s.t, language, text), "127.0.0.1", s.ip)
}

// checkLicense checks that exactly one file matches pattern, and that it is the project's license.
func (s *sandbox) checkLicense(pattern string) {
	s.t.Helper()
	s.run("cmp " + pattern + " '" + testenv.Root(s.t) + "/LICENSE'")
}

func (s *sandbox) checkThirdPartyLicenses(dir string) {
	s.t.Helper()
	text := s.run("cat " + dir + "/THIRD_PARTY_LICENSES")
	for _, name := range []string{"==== Go:", "==== google.golang.org/grpc:", "==== modernc.org/sqlite:", "preact"} {
		require.True(s.t, strings.Contains(text, name), name)
	}
}

// installArchive unpacks this platform's archive into bin.
func (s *sandbox) installArchive() {
	s.run(`mkdir bin && tar -C bin -xzf "$RELEASE/fanfare_${VERSION}_linux_` + runtime.GOARCH + `.tar.gz"`)
}

// serve starts bin/fanfare, on SQLite unless flags select another store.
func (s *sandbox) serve(flags string) {
	require.Contains(s.t, s.run("bin/fanfare version"), "v"+s.version)
	s.await("bin/fanfare serve "+flags, "serving on")
}

// runShellExamples runs the README's commands against the sandbox's server.
func (s *sandbox) runShellExamples() {
	var output string
	for line := range strings.Lines(s.example("README.md", "console", "fanfare publish")) {
		if command, ok := strings.CutPrefix(line, "$ "); ok {
			output = s.run(command)
		}
	}
	require.Contains(s.t, output, "hello, world")
	require.Contains(s.t, s.run(s.example("README.md", "sh", "/v1/events/")), "position")
	enqueue, worker, _ := strings.Cut(s.example("docs/guides/tasks.md", "sh", "task enqueue"), "\n")
	s.run(enqueue)
	s.await(worker, "ann@example.com")
	require.Contains(s.t, s.run("curl --fail http://"+s.ip+":7480/console/licenses.txt"), "preact")
}

func TestRelease_Archives(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.run(`cd "$RELEASE" && sha256sum --check checksums.txt`)
	for _, archive := range strings.Fields(s.run(`cd "$RELEASE" && ls fanfare_*_{amd,arm}64.* 2>/dev/null || true`)) {
		unpack := "tar -xzf"
		if filepath.Ext(archive) == ".zip" {
			unpack = "unzip"
		}
		s.run("mkdir " + archive + " && cd " + archive + " && " + unpack + ` "$RELEASE/` + archive + `" && ls fanfare*`)
		s.checkLicense(archive + "/LICENSE")
		s.checkThirdPartyLicenses(archive)
		s.run("cd " + archive + "/proto && ls service_config.json fanfare/v1/{fanfare,task}.proto")
	}

	database := pgtest.NewDatabase(t)
	s.installArchive()
	s.serve("--store '" + database + "'")
	s.runShellExamples()

	conn := pgtest.Dial(t, database)
	pgtest.Exec(t, conn, "create table orders (id int primary key, state text); insert into orders values (4711, 'new')")
	pgtest.Exec(t, conn, s.example("README.md", "sql", "fanfare.stream_table("))
	pgtest.Exec(t, conn, s.example("README.md", "sql", "fanfare.send("))
	s.await("fanfare subscribe orders 4711", "paid")
	s.await("fanfare subscribe orders ''", "signal")

	s.await(s.example("README.md", "sh", "fanfare edge"), "serving")
	writeFile(t, s.dir+"/page.mjs", s.example("README.md", "js", "new EventSource"))
	s.await("node --experimental-eventsource page.mjs", `\d+-1 hello, world`)
}

func TestRelease_StubsFromArchive(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.installArchive()
	s.serve("")
	const guide = "docs/guides/stubs.md"
	script := s.example(guide, "python", "insecure_channel") + "\n" + s.example(guide, "python", "def credentials") + "\n" + s.example(guide, "python", "def publish")
	writeFile(t, s.dir+"/app/example.py", script+"\npublish(b'paid')")
	s.run(`cd app && cp -r ../bin/proto . && PATH=$(dirname "$FANFARE_TEST_GRPCIO_TOOLS"):$PATH && ` + s.example(guide, "sh", "grpc_tools.protoc") + "\npython example.py")
	s.await("fanfare subscribe orders ''", "paid")
}

func TestRelease_GoModule(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	// A separate module cache keeps the unpublished version out of the real one, which serves as
	// a proxy for the dependencies.
	s.env = append(s.env, "GOMODCACHE="+s.dir+"/modules", "GOBIN="+s.dir+"/bin", "GOSUMDB=off", "CGO_ENABLED=0", "GOFLAGS=-trimpath -modcacherw",
		"GOPROXY=file://"+testenv.Root(t)+"/bin/goproxy,file://"+s.run("go env GOMODCACHE")+"/cache/download,"+s.run("go env GOPROXY"))
	s.run("go install " + module + "/cmd/fanfare@v$VERSION")
	s.checkLicense(s.run("go list -m -f {{.Dir}} "+module+"@v$VERSION") + "/LICENSE")
	s.serve("")
	s.runShellExamples()

	writeFile(t, s.dir+"/app/main.go", s.example("docs/guides/subscribing.md", "go", "package main"))
	s.run("cd app && go mod init app && go get " + module + "/clientlib@v$VERSION && go install")
	s.run("fanfare publish chat/messages lobby --data hello")
	s.await("bin/app", `hello`)
}

func TestRelease_Wheel(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.run(`'` + testenv.Root(t) + `/deploy/dev/venv.sh' venv --no-compile "$RELEASE/fanfare_client-$VERSION-py3-none-any.whl"`)
	s.checkLicense("venv/lib/*/site-packages/fanfare_client-*/licenses/LICENSE")
	s.installArchive()
	s.serve("")
	writeFile(t, s.dir+"/example.py", s.example("README.md", "python", "from fanfare import"))
	s.await("venv/bin/python -u example.py", `\d+-1 b'hello'`)
}

func TestRelease_NPM(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.run(`npm install --prefix . --no-audit --no-fund "$RELEASE"/*-{client,browser}-"$VERSION".tgz`)
	for _, name := range []string{"client", "browser"} {
		dir := "node_modules/@fanfare/" + name
		s.checkLicense(dir + "/LICENSE")
		for _, file := range regexp.MustCompile(`\./[\w/.-]+\.[jt]s\b`).FindAllString(s.run("cat "+dir+"/package.json"), -1) {
			require.FileExists(t, filepath.Join(s.dir, dir, file), "package.json names this file")
		}
	}
	s.installArchive()
	s.serve("")

	// The browser example runs first, because it accepts only JSON frames.
	s.run(`fanfare publish chat/messages lobby --data '{"text":"hi"}'`)
	page := strings.ReplaceAll(s.example("clientlib/browser/README.md", "js", "new Client("), "https://events.example.com", "http://"+s.ip+":7480")
	writeFile(t, s.dir+"/page.mjs", "const document = { body: { dataset: {} } }, show = (message) => console.log('shown:', message.text);\n"+page)
	s.await("node page.mjs", "shown: hi").Kill()

	writeFile(t, s.dir+"/quickstart.mjs", s.example("clientlib/typescript/README.md", "ts", "new Client("))
	s.await("node quickstart.mjs", `\d+-2 hello`)
}

func TestRelease_Chart(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.run(`tar -xzf "$RELEASE/fanfare-$VERSION.tgz"`)
	s.checkLicense("fanfare/LICENSE")
	require.Contains(t, s.run(`helm template "$RELEASE/fanfare-$VERSION.tgz" --kube-version 1.27.0 `+
		"--set image.repository=fanfare,postgres.secretName=db,auth.secretName=auth"), `image: "fanfare:`+s.version+`"`)
}

func TestRelease_Image(t *testing.T) {
	t.Parallel()
	const buildah = `buildah --root "$PWD/storage" --runroot "$PWD/run" --storage-driver vfs `
	for _, store := range []string{"SQLite", "PostgreSQL"} {
		t.Run(store, func(t *testing.T) {
			s := newSandbox(t)
			s.run(buildah + `from --name fanfare --signature-policy '` + testenv.Root(t) + `/deploy/dev/image-policy.json' "oci-archive:$RELEASE/fanfare_${VERSION}_image.tar"`)
			t.Cleanup(func() { s.run(buildah + "rm fanfare && " + buildah + "rmi --all") })
			var image struct {
				OCIv1 struct {
					Config struct {
						User            string
						Entrypoint, Cmd []string
					}
				}
			}
			require.NoError(t, json.Unmarshal([]byte(s.run(buildah+"inspect fanfare")), &image))
			config := image.OCIv1.Config
			require.Equal(t, "65532:65532", config.User)

			mount := buildah + "mount fanfare"
			if os.Geteuid() != 0 {
				mount = "buildah unshare " + mount // mount does not enter a user namespace by itself
			}
			s.run(`ln -s "$(` + mount + `)" rootfs`)
			s.checkLicense("rootfs/usr/share/doc/fanfare/LICENSE")
			s.checkThirdPartyLicenses("rootfs/usr/share/doc/fanfare")
			require.True(t, x509.NewCertPool().AppendCertsFromPEM([]byte(s.run("cat rootfs/etc/ssl/certs/ca-certificates.crt"))))

			// "buildah run" uses the image's user and environment, but not its entry point. With
			// chroot isolation, the container shares the host's network.
			entrypoint := buildah + "run --isolation chroot --env FANFARE_GRPC=$FANFARE_GRPC --env FANFARE_HTTP=$FANFARE_HTTP fanfare -- " + strings.Join(config.Entrypoint, " ")
			require.Contains(t, s.run(entrypoint+" version"), "v"+s.version)
			command := entrypoint + " " + strings.Join(config.Cmd, " ")
			if store == "PostgreSQL" {
				command += " --store '" + pgtest.NewDatabase(t) + "'"
			}
			server := s.await(command, "serving on")
			defer func() {
				// On SIGTERM, buildah kills the container and reports a failure.
				_ = server.Signal(syscall.SIGTERM)
				_ = server.AwaitExit(t.Context())
			}()
			s.installArchive()
			s.runShellExamples()
		})
	}
}
