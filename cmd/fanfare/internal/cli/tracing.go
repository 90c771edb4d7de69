package cli

import (
	"cmp"
	"log/slog"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/fanfare-io/fanfare/backlog/textfile"
	"github.com/fanfare-io/fanfare/service/app"
)

// configureTracing returns the OTLP protocol that the environment selects, or "" if tracing is off.
// The OpenTelemetry SDK reads the other OTEL_* variables, but does not choose an exporter.
//
// Platforms set these variables for all of their programs, so an unsupported value causes only a
// warning, as OpenTelemetry's specification of environment variables requires.
func configureTracing(env map[string]string, logger *slog.Logger) string {
	ignore := func(variable string, value any, supported string) {
		logger.Warn("ignoring unsupported tracing setting", "variable", variable, "value", value, "supported", supported)
	}
	switch disabled := strings.ToLower(strings.TrimSpace(env["OTEL_SDK_DISABLED"])); disabled {
	case "true":
		return ""
	case "", "false":
	default:
		ignore("OTEL_SDK_DISABLED", disabled, "true, false")
	}
	exporters := otelList(env["OTEL_TRACES_EXPORTER"])
	for _, exporter := range exporters {
		if exporter != "otlp" && exporter != "none" {
			ignore("OTEL_TRACES_EXPORTER", exporter, "otlp, none")
		}
	}
	endpointVar, endpoint := otlpSetting(env, "ENDPOINT")
	if slices.Contains(exporters, "none") || !slices.Contains(exporters, "otlp") && endpoint == "" {
		return ""
	}
	protocolVar, protocol := otlpSetting(env, "PROTOCOL")
	protocol = cmp.Or(strings.ToLower(protocol), app.TraceProtocolHTTP)
	if protocols := []string{app.TraceProtocolHTTP, app.TraceProtocolJSON, app.TraceProtocolGRPC}; !slices.Contains(protocols, protocol) {
		ignore(protocolVar, protocol, strings.Join(protocols, ", "))
		protocol = app.TraceProtocolHTTP
	}
	switch u, err := url.Parse(endpoint); {
	case endpoint == "", err == nil && u.Host != "" && (u.Scheme == "http" || u.Scheme == "https"):
	case protocol == app.TraceProtocolGRPC && hostPortPattern.MatchString(endpoint):
		// The SDK parses the variable as a URL, and would replace IP:PORT with its default endpoint.
		_ = os.Setenv(endpointVar, "//"+endpoint) // fails only for a NUL
	case protocol == app.TraceProtocolGRPC && err == nil && (u.Scheme == "dns" || u.Scheme == "unix"):
	default: // omit the endpoint, which may contain a password
		logger.Warn("ignoring invalid tracing endpoint, so tracing is off; use a URL such as http://localhost:4318, or HOST:PORT with OTEL_EXPORTER_OTLP_PROTOCOL=grpc", "variable", endpointVar)
		return ""
	}
	for _, suffix := range []string{"CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"} {
		variable, path := otlpSetting(env, suffix)
		if err := textfile.CheckPlainPEM(path); err != nil {
			logger.Warn("cannot read a TLS file for tracing", "variable", variable, "error", err)
		}
	}
	if names := unsupportedPropagators(env); len(names) > 0 {
		logger.Warn("unsupported OTEL_PROPAGATORS values are ignored; the server always uses W3C Trace Context", "values", names)
	}
	return protocol
}

func otelList(value string) []string {
	return strings.Fields(strings.ReplaceAll(strings.ToLower(value), ",", " "))
}

// unsupportedPropagators returns the entries of OTEL_PROPAGATORS other than the
// OpenTelemetry defaults, "tracecontext" and "baggage".
//
// The server always propagates traces in W3C headers. When a store checks that a retried
// publish matches the original, it ignores only those headers. Trace headers in another
// format would make the retry look like a different frame.
func unsupportedPropagators(env map[string]string) []string {
	names := otelList(env["OTEL_PROPAGATORS"])
	return slices.DeleteFunc(names, func(name string) bool { return name == "tracecontext" || name == "baggage" })
}

// otlpSetting returns the variable OTEL_EXPORTER_OTLP_TRACES_<suffix> if it is set, or else
// OTEL_EXPORTER_OTLP_<suffix>.
func otlpSetting(env map[string]string, suffix string) (name, value string) {
	name = "OTEL_EXPORTER_OTLP_TRACES_" + suffix
	if env[name] == "" {
		name = "OTEL_EXPORTER_OTLP_" + suffix
	}
	return name, strings.TrimSpace(env[name])
}
