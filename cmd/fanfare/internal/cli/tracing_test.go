package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestUnsupportedPropagators(t *testing.T) {
	t.Parallel()
	for value, want := range map[string][]string{
		"":                      nil,
		"TraceContext, baggage": nil,
		"b3,tracecontext,xray":  {"b3", "xray"},
		"none":                  {"none"},
	} {
		require.ElementsMatch(t, want, unsupportedPropagators(map[string]string{"OTEL_PROPAGATORS": value}), value)
	}
}

func TestConfigureTracing(t *testing.T) {
	t.Parallel()
	const endpoint = "OTEL_EXPORTER_OTLP_ENDPOINT=http://collector "
	// An empty wantProtocol means that tracing is disabled.
	for _, test := range []struct{ env, wantProtocol, wantWarning string }{
		{env: "OTEL_SERVICE_NAME=x OTEL_EXPORTER_OTLP_PROTOCOL=http/json"},
		{env: endpoint + "OTEL_SDK_DISABLED=TRUE"},
		{env: endpoint + "OTEL_TRACES_EXPORTER=none"},
		{env: endpoint, wantProtocol: "http/protobuf"},
		{env: "OTEL_TRACES_EXPORTER=otlp", wantProtocol: "http/protobuf"},
		{env: "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=https://collector/v1/traces", wantProtocol: "http/protobuf"},
		{env: endpoint + "OTEL_EXPORTER_OTLP_PROTOCOL=http/json OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=grpc", wantProtocol: "grpc"},
		{env: endpoint + "OTEL_EXPORTER_OTLP_PROTOCOL=http/json", wantProtocol: "http/json"},
		{env: "OTEL_EXPORTER_OTLP_ENDPOINT=unix:///run/otel.sock OTEL_EXPORTER_OTLP_PROTOCOL=grpc", wantProtocol: "grpc"},
		{env: endpoint + "OTEL_EXPORTER_OTLP_PROTOCOL=thrift", wantProtocol: "http/protobuf", wantWarning: "thrift"},
		{env: endpoint + "OTEL_SDK_DISABLED=1", wantProtocol: "http/protobuf", wantWarning: "OTEL_SDK_DISABLED"},
		{env: "OTEL_TRACES_EXPORTER=otlp,console", wantProtocol: "http/protobuf", wantWarning: "value=console"},
		{env: "OTEL_TRACES_EXPORTER=zipkin", wantWarning: "value=zipkin"},
		{env: "OTEL_EXPORTER_OTLP_ENDPOINT=collector:4317", wantWarning: "OTEL_EXPORTER_OTLP_PROTOCOL=grpc"},
		{env: "OTEL_EXPORTER_OTLP_ENDPOINT=user:hunter2@collector:4317 OTEL_EXPORTER_OTLP_PROTOCOL=grpc", wantWarning: "OTEL_EXPORTER_OTLP_ENDPOINT"},
		{
			env:          endpoint + "OTEL_EXPORTER_OTLP_CERTIFICATE=" + tempFile(t, "\ufeff-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n"),
			wantProtocol: "http/protobuf", wantWarning: "byte order mark",
		},
	} {
		var logs testenv.Logs
		require.Equal(t, test.wantProtocol, configureTracing(parseEnvironment(strings.Fields(test.env)), logs.Logger()), test.env)
		require.Equal(t, test.wantWarning == "", logs.String() == "", "%s: %s", test.env, &logs)
		require.Contains(t, logs.String(), test.wantWarning)
		require.NotContains(t, logs.String(), "hunter2")
	}
}
