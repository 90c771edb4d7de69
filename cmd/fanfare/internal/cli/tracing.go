package cli

import (
	"cmp"
	"net/url"
	"slices"
	"strings"

	"github.com/fanfare-io/fanfare/service/app"
)

// traceProtocol returns the OTLP protocol that the environment selects, or "" if tracing
// is off. It reads the standard OTEL_* variables that choose an exporter, because the
// OpenTelemetry SDK does not make that choice itself.
func traceProtocol(env map[string]string) (string, error) {
	exporter := strings.ToLower(env["OTEL_TRACES_EXPORTER"])
	endpointVar, endpoint := otlpSetting(env, "ENDPOINT")
	protocolVar, protocol := otlpSetting(env, "PROTOCOL")
	protocol = cmp.Or(strings.ToLower(protocol), app.TraceProtocolHTTP)
	switch {
	case strings.EqualFold(env["OTEL_SDK_DISABLED"], "true"), exporter == "none", exporter == "" && endpoint == "":
		return "", nil
	case exporter != "" && exporter != "otlp":
		return "", usagef(`OTEL_TRACES_EXPORTER must be "otlp" or "none", got %q`, exporter)
	case protocol != app.TraceProtocolHTTP && protocol != app.TraceProtocolGRPC:
		return "", usagef("%s must be %q or %q, got %q", protocolVar, app.TraceProtocolHTTP, app.TraceProtocolGRPC, protocol)
	case endpoint == "":
		return protocol, nil
	}
	// The SDK would accept an endpoint without a scheme, such as HOST:PORT, and then fail to
	// export. The error omits the endpoint, which may contain a password.
	if u, err := url.Parse(endpoint); err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
		return "", usagef("%s must be an http or https URL, such as http://localhost:4318", endpointVar)
	}
	return protocol, nil
}

// unsupportedPropagators returns the entries of OTEL_PROPAGATORS other than the
// OpenTelemetry defaults, "tracecontext" and "baggage".
//
// The server always propagates traces in W3C headers. When a store checks that a retried
// publish matches the original, it ignores only those headers. Trace headers in another
// format would make the retry look like a different frame.
func unsupportedPropagators(env map[string]string) []string {
	names := strings.Fields(strings.ReplaceAll(strings.ToLower(env["OTEL_PROPAGATORS"]), ",", " "))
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
