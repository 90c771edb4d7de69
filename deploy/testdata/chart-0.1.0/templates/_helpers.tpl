{{- define "fanfare.name" -}}
{{ contains "fanfare" .Release.Name | ternary .Release.Name (print .Release.Name "-fanfare") }}
{{- end }}

{{- define "fanfare.selector" -}}
app.kubernetes.io/name: fanfare
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "fanfare.metadata" -}}
name: {{ include "fanfare.name" . }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "fanfare.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Kubernetes gRPC probes cannot use TLS, and HTTPS probes cannot present a client
certificate. With TLS, the probes therefore use plain HTTP on the metrics port. */}}
{{- define "fanfare.probe" -}}
{{- if .tls -}}
httpGet: { port: 7490, path: {{ .path }} }
{{- else -}}
grpc: { port: 7420, service: {{ .service | quote }} }
{{- end }}
timeoutSeconds: 3
{{- end }}

{{- define "fanfare.validate" -}}
{{- if not (has .store (list "postgres" "sqlite")) }}
  {{- fail (printf "store must be postgres or sqlite, got %v" .store) }}
{{- end }}
{{- range $name, $value := pick . "replicaCount" "drainDelaySeconds" }}
  {{- if not (regexMatch "^[0-9]+$" (toString $value)) }}
    {{- fail (printf "%s must be a whole number, got %v" $name $value) }}
  {{- end }}
{{- end }}
{{- if and (eq .store "sqlite") (gt (int .replicaCount) 1) }}
  {{- fail (printf "SQLite allows only one replica, got %v; set replicaCount=1 or store=postgres" .replicaCount) }}
{{- end }}
{{- if not (or .auth.secretName (pick .flags "jwt-jwks-url" "jwt-public-key-file" "jwt-secret-file" "insecure-allow-remote" | values | compact)) }}
  {{- fail "authentication is required; set auth.secretName, flags.jwt-jwks-url or flags.jwt-public-key-file" }}
{{- end }}
{{- if and .tls.clientCASecretName (not .tls.secretName) }}
  {{- fail "tls.clientCASecretName requires tls.secretName" }}
{{- end }}
{{- range $name, $_ := pick .flags "store" "data-dir" "grpc" "http" "metrics-addr" "drain-delay" "tls-cert-file" "tls-key-file" "tls-client-ca-file" }}
  {{- fail (printf "flags.%s is managed by the chart; see values.yaml" $name) }}
{{- end }}
{{- if kindIs "bool" .flags.migrate }}
  {{- fail "flags.migrate must be \"auto\" or \"off\"; YAML reads an unquoted off as false" }}
{{- end }}
{{- end }}
