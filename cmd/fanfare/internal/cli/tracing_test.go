package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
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

func TestTraceProtocol(t *testing.T) {
	t.Parallel()
	const endpoint = "OTEL_EXPORTER_OTLP_ENDPOINT=http://collector "
	// An empty wantProtocol means that tracing is disabled.
	for _, test := range []struct{ env, wantProtocol, wantErr string }{
		{env: "OTEL_SERVICE_NAME=x OTEL_EXPORTER_OTLP_PROTOCOL=http/json"},
		{env: endpoint + "OTEL_SDK_DISABLED=TRUE"},
		{env: endpoint + "OTEL_TRACES_EXPORTER=none"},
		{env: endpoint, wantProtocol: "http/protobuf"},
		{env: "OTEL_TRACES_EXPORTER=otlp", wantProtocol: "http/protobuf"},
		{env: "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=https://collector/v1/traces", wantProtocol: "http/protobuf"},
		{env: endpoint + "OTEL_EXPORTER_OTLP_PROTOCOL=http/json OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=grpc", wantProtocol: "grpc"},
		{env: endpoint + "OTEL_EXPORTER_OTLP_PROTOCOL=http/json", wantErr: "OTEL_EXPORTER_OTLP_PROTOCOL"},
		{env: "OTEL_TRACES_EXPORTER=zipkin", wantErr: "OTEL_TRACES_EXPORTER"},
		{env: "OTEL_EXPORTER_OTLP_ENDPOINT=collector:4317", wantErr: "OTEL_EXPORTER_OTLP_ENDPOINT"},
	} {
		protocol, err := traceProtocol(parseEnvironment(strings.Fields(test.env)))
		require.Equal(t, test.wantProtocol, protocol, test.env)
		if test.wantErr == "" {
			require.NoError(t, err, test.env)
		} else {
			require.ErrorContains(t, err, test.wantErr)
		}
	}
}
