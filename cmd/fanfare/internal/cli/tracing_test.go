package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTraceProtocol(t *testing.T) {
	t.Parallel()
	const endpoint = "OTEL_EXPORTER_OTLP_ENDPOINT=http://collector "
	for _, test := range []struct{ env, protocol, invalid string }{
		{env: "OTEL_SERVICE_NAME=x OTEL_EXPORTER_OTLP_PROTOCOL=http/json"},
		{env: endpoint + "OTEL_SDK_DISABLED=TRUE"},
		{env: endpoint + "OTEL_TRACES_EXPORTER=none"},
		{env: endpoint, protocol: "http/protobuf"},
		{env: "OTEL_TRACES_EXPORTER=otlp", protocol: "http/protobuf"},
		{env: "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=https://collector/v1/traces", protocol: "http/protobuf"},
		{env: endpoint + "OTEL_EXPORTER_OTLP_PROTOCOL=http/json OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=grpc", protocol: "grpc"},
		{env: endpoint + "OTEL_EXPORTER_OTLP_PROTOCOL=http/json", invalid: "OTEL_EXPORTER_OTLP_PROTOCOL"},
		{env: "OTEL_TRACES_EXPORTER=zipkin", invalid: "OTEL_TRACES_EXPORTER"},
		{env: "OTEL_EXPORTER_OTLP_ENDPOINT=collector:4317", invalid: "OTEL_EXPORTER_OTLP_ENDPOINT"},
	} {
		protocol, err := traceProtocol(parseEnvironment(strings.Fields(test.env)))
		require.Equal(t, test.protocol, protocol, test.env)
		if test.invalid == "" {
			require.NoError(t, err, test.env)
		} else {
			require.ErrorContains(t, err, test.invalid)
		}
	}
}
