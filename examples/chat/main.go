// Command chat is a multi-room web chat. Its servers store and publish each message in
// one SQL transaction, and browsers subscribe to Fanfare directly.
//
//	chat serve --database URL  # one application server
//	chat demo  --database URL  # three Fanfare replicas, two application servers and nginx
//
// See README.md for a walkthrough.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/fanfare-io/fanfare/examples/internal/launch"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	command := newCommand()
	err := command.ExecuteContext(ctx)
	stop()
	if err != nil {
		os.Exit(1)
	}
}

func newCommand() *cobra.Command {
	root := &cobra.Command{Use: "chat", Short: "An example web chat built on Fanfare", SilenceUsage: true}
	root.AddCommand(serveCommand(), demoCommand())
	return root
}

func serveCommand() *cobra.Command {
	var databaseURL, listenAddr, name, secretFile string
	var demo bool
	command := &cobra.Command{
		Use: "serve", Short: "Run one application server", Args: cobra.NoArgs,
		RunE: func(command *cobra.Command, _ []string) error {
			secret, err := os.ReadFile(secretFile)
			if err != nil {
				return fmt.Errorf("--jwt-secret-file: %w", err)
			}
			// Fanfare also ignores the file's trailing newline.
			return serve(command, databaseURL, listenAddr, &appServer{name: name, demo: demo, jwtSecret: bytes.TrimSuffix(bytes.TrimSuffix(secret, []byte("\n")), []byte("\r"))})
		},
	}
	addDatabaseFlag(command, &databaseURL)
	flags := command.Flags()
	flags.StringVar(&listenAddr, "listen", "127.0.0.1:8081", "address to listen on")
	flags.StringVar(&name, "name", "chat", "name of this server, shown beside each message posted through it")
	flags.StringVar(&secretFile, "jwt-secret-file", "secret", "file with the secret that signs tokens, as for \"fanfare serve\"")
	flags.BoolVar(&demo, "demo", false, "show the replica controls (set by \"chat demo\")")
	return command
}

func addDatabaseFlag(command *cobra.Command, dst *string) {
	command.Flags().StringVar(dst, "database", os.Getenv("FANFARE_STORE"), "PostgreSQL URL, with the same user as \"fanfare serve\" (env FANFARE_STORE)")
	command.PreRunE = func(*cobra.Command, []string) error {
		if *dst == "" {
			return errors.New("--database or FANFARE_STORE is required")
		}
		return nil
	}
}

// serve connects app to the database and serves it until the command is canceled.
func serve(command *cobra.Command, databaseURL, listenAddr string, app *appServer) error {
	ctx := command.Context()
	if err := createSchema(ctx, databaseURL); err != nil {
		return err
	}
	pool, err := connect(ctx, databaseURL)
	if err != nil {
		return err
	}
	defer pool.Close()
	lis, err := net.Listen("tcp", listenAddr)
	if err != nil {
		return err
	}
	fmt.Fprintf(command.OutOrStdout(), "listening on %s\n", lis.Addr())
	app.pool, app.logger = pool, slog.New(slog.NewTextHandler(command.ErrOrStderr(), nil))
	return launch.ServeHTTP(ctx, lis, app.handler())
}
