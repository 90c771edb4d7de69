package main

import (
	"cmp"
	"context"
	"crypto/rand"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"text/template"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/examples/internal/launch"
)

// demo runs three Fanfare replicas, two application servers and nginx on loopback. It is
// scaffolding for the example: an application needs nothing from this file.
type demo struct {
	database, fanfareBinary, nginxBinary, nginxConfigDir string

	siteAddr     string // nginx's listen address
	controlAddr  string // listen address of the API that kills replicas
	restartDelay time.Duration
	out          io.Writer

	replicas, appServers []*launch.Process
	proxy                *launch.Process
}

func demoCommand() *cobra.Command {
	d := &demo{}
	command := &cobra.Command{
		Use: "demo", Short: "Run three replicas, two application servers and nginx", Args: cobra.NoArgs,
		RunE: func(command *cobra.Command, _ []string) error {
			dir, err := os.MkdirTemp("", "fanfare-chat-")
			if err != nil {
				return err
			}
			defer os.RemoveAll(dir)
			d.out = &syncWriter{dst: command.OutOrStdout()}
			if err := d.configure(dir, &syncWriter{dst: command.ErrOrStderr()}); err != nil {
				return err
			}
			return d.run(command.Context())
		},
	}
	addDatabaseFlag(command, &d.database)
	flags := command.Flags()
	flags.StringVar(&d.siteAddr, "site", "127.0.0.1:8080", "address for nginx to listen on; port 0 picks a free port")
	flags.StringVar(&d.fanfareBinary, "fanfare", "bin/fanfare", "path to the fanfare binary")
	flags.StringVar(&d.nginxBinary, "nginx", cmp.Or(os.Getenv("FANFARE_TEST_NGINX"), "nginx"), "path to the nginx binary (env FANFARE_TEST_NGINX)")
	flags.StringVar(&d.nginxConfigDir, "nginx-config", "deploy/nginx", "directory that contains fanfare-events.conf")
	flags.DurationVar(&d.restartDelay, "restart", 5*time.Second, "delay before restarting a replica that exited")
	return command
}

// configure assigns ports, prepares the processes and writes nginx.conf to dir.
func (d *demo) configure(dir string, log io.Writer) error {
	chatBinary, err := os.Executable()
	if err != nil {
		return err
	}
	for _, name := range []string{d.fanfareBinary, d.nginxBinary} {
		if _, err := exec.LookPath(name); err != nil {
			return err
		}
	}
	eventsConfPath, err := filepath.Abs(filepath.Join(d.nginxConfigDir, "fanfare-events.conf"))
	if err != nil {
		return err
	}
	if _, err := os.Stat(eventsConfPath); err != nil {
		return err
	}
	// Each replica needs two addresses. The two application servers, nginx and the
	// control API need one each.
	freeAddresses, err := launch.FreeAddresses(10)
	if err != nil {
		return err
	}
	nextAddress := func() (address string) {
		address, freeAddresses = freeAddresses[0], freeAddresses[1:]
		return address
	}
	if strings.HasSuffix(d.siteAddr, ":0") {
		d.siteAddr = nextAddress()
	}

	host, _, err := net.SplitHostPort(d.siteAddr)
	if err != nil {
		return fmt.Errorf("--site: %w", err)
	}
	config := proxyConfig{Dir: dir, SiteAddr: d.siteAddr, Host: host, EventsConfPath: eventsConfPath, ControlAddr: nextAddress()}
	secretFile := filepath.Join(dir, "secret")
	if err := os.WriteFile(secretFile, []byte(rand.Text()+rand.Text()), 0o600); err != nil {
		return err
	}
	env := launch.Environment(d.database)
	for _, name := range []string{"A", "B", "C"} {
		replica := proxyReplica{Name: name, HTTPAddr: nextAddress()}
		config.Replicas = append(config.Replicas, replica)
		d.replicas = append(d.replicas, &launch.Process{
			Name: name, Binary: d.fanfareBinary, Env: env, Log: log, ReadyURL: "http://" + replica.HTTPAddr + "/healthz",
			// The cookie is for trying a plain EventSource, which cannot send a header.
			Args: append(launch.ReplicaArgs(name, replica.HTTPAddr, nextAddress()), "--jwt-secret-file", secretFile, "--http-cookie", "chat_token"),
		})
	}
	for _, name := range []string{"chat-1", "chat-2"} {
		address := nextAddress()
		config.Servers = append(config.Servers, address)
		d.appServers = append(d.appServers, &launch.Process{
			Name: name, Binary: chatBinary, Env: env, Log: log, ReadyURL: "http://" + address + "/rooms/lobby",
			Args: []string{"serve", "--listen", address, "--name", name, "--jwt-secret-file", secretFile, "--demo"},
		})
	}
	path, err := config.write()
	if err != nil {
		return err
	}
	d.controlAddr = config.ControlAddr
	d.proxy = &launch.Process{
		Name: "nginx", Binary: d.nginxBinary, Log: log, ReadyURL: "http://" + d.siteAddr + "/rooms/lobby",
		// -e redirects the errors that nginx logs before it reads its configuration.
		Args: []string{"-e", "stderr", "-p", dir, "-c", path},
	}
	return nil
}

// run runs all processes until ctx is canceled, or until nginx or an application server
// exits.
func (d *demo) run(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	start := func(processes ...*launch.Process) error {
		for _, p := range processes {
			group.Go(func() error { return d.supervise(ctx, p) })
		}
		for _, p := range processes {
			if err := p.AwaitReady(ctx); err != nil {
				return err
			}
		}
		return nil
	}
	group.Go(func() error { return d.serveControl(ctx) })
	group.Go(func() error {
		// Start in dependency order.
		for _, processes := range [][]*launch.Process{d.replicas, d.appServers, {d.proxy}} {
			if err := start(processes...); err != nil {
				return err
			}
		}
		for _, p := range d.replicas {
			d.printPID(p)
		}
		fmt.Fprintf(d.out, "chat on http://%s/ (press Ctrl-C to stop)\n", d.siteAddr)
		return nil
	})
	err := group.Wait()
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}

// supervise runs p and, if it is a replica, restarts it whenever it exits.
func (d *demo) supervise(ctx context.Context, p *launch.Process) error {
	// The first iteration uses plain p.Run, because demo.run prints the initial PIDs. Each
	// restart must print the new PID itself.
	for run := p.Run; ; run = d.runnerThatPrintsPID(p) {
		err := run(ctx)
		if err == nil || !d.isReplica(p) {
			return err
		}
		fmt.Fprintf(d.out, "replica %v; restarting in %v\n", err, d.restartDelay)
		select {
		case <-time.After(d.restartDelay):
		case <-ctx.Done():
			return nil
		}
	}
}

// runnerThatPrintsPID returns a function that runs p and prints its PID once it is ready.
func (d *demo) runnerThatPrintsPID(p *launch.Process) func(context.Context) error {
	return func(ctx context.Context) error {
		readyCtx, cancel := context.WithCancel(ctx)
		var wg sync.WaitGroup
		wg.Go(func() {
			if p.AwaitReady(readyCtx) == nil {
				d.printPID(p)
			}
		})
		err := p.Run(ctx)
		cancel()
		wg.Wait()
		return err
	}
}

func (d *demo) printPID(p *launch.Process) {
	if pid := p.PID(); pid != 0 {
		fmt.Fprintf(d.out, "replica %s ready (pid %d)\n", p.Name, pid)
	}
}

// syncWriter makes a writer safe for concurrent use.
type syncWriter struct {
	mu  sync.Mutex
	dst io.Writer
}

func (s *syncWriter) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.dst.Write(p)
}

// replicaState is an element of the GET /demo/replicas response.
type replicaState struct {
	Name string `json:"name"`
	// PID is 0 while the replica is down.
	PID int `json:"pid"`
}

// serveControl serves the API that lists and kills replicas.
func (d *demo) serveControl(ctx context.Context) error {
	lis, err := net.Listen("tcp", d.controlAddr)
	if err != nil {
		return err
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /demo/replicas", func(w http.ResponseWriter, _ *http.Request) {
		states := []replicaState{}
		for _, p := range d.replicas {
			states = append(states, replicaState{Name: p.Name, PID: p.PID()})
		}
		w.Header().Set("Cache-Control", "no-store")
		writeJSON(w, http.StatusOK, states)
	})
	mux.HandleFunc("POST /demo/replicas/{name}/kill", func(w http.ResponseWriter, r *http.Request) {
		name := r.PathValue("name")
		i := slices.IndexFunc(d.replicas, func(p *launch.Process) bool { return p.Name == name })
		if i < 0 {
			writeError(w, http.StatusNotFound, fmt.Errorf("replica %q not found", name))
			return
		}
		if !d.replicas[i].Kill() {
			writeError(w, http.StatusConflict, fmt.Errorf("replica %s is not running", name))
			return
		}
		w.WriteHeader(http.StatusNoContent)
	})
	return launch.ServeHTTP(ctx, lis, http.NewCrossOriginProtection().Handler(mux))
}

func (d *demo) isReplica(p *launch.Process) bool { return slices.Contains(d.replicas, p) }

//go:embed nginx.conf
var nginxConf string

// proxyConfig is the input to the nginx.conf template.
type proxyConfig struct {
	Dir            string // nginx's working directory
	EventsConfPath string // path to fanfare-events.conf
	SiteAddr       string // listen address
	Host           string // SiteAddr without the port
	ControlAddr    string // address of the API that kills replicas
	Replicas       []proxyReplica
	Servers        []string // addresses of the application servers
}

type proxyReplica struct{ Name, HTTPAddr string }

// write writes the configuration and returns its path.
func (c proxyConfig) write() (string, error) {
	t, err := template.New("nginx.conf").Funcs(template.FuncMap{"regexp": regexp.QuoteMeta}).Parse(nginxConf)
	if err != nil {
		return "", err
	}
	// Make the directory accessible to everyone, because nginx workers may run as another
	// user.
	if err := os.Chmod(c.Dir, 0o755); err != nil {
		return "", err
	}
	path := filepath.Join(c.Dir, "nginx.conf")
	file, err := os.Create(path)
	if err != nil {
		return "", err
	}
	if err := t.Execute(file, c); err != nil {
		file.Close()
		return "", err
	}
	return path, file.Close()
}
