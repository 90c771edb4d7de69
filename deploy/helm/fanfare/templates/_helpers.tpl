{{- define "fanfare.name" -}}
{{ contains "fanfare" .Release.Name | ternary .Release.Name (print .Release.Name "-fanfare") }}
{{- end }}

{{- define "fanfare.selector" -}}
app.kubernetes.io/name: fanfare
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "fanfare.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "fanfare.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Formats a value as text. toJson keeps large numbers out of scientific notation. */}}
{{- define "fanfare.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{/* Renders annotations as JSON. Kubernetes accepts only strings as their values. */}}
{{- define "fanfare.annotations" -}}
{{- $annotations := dict }}
{{- range $name, $value := . }}
  {{- $_ := set $annotations $name (include "fanfare.text" $value) }}
{{- end }}
{{- toJson $annotations }}
{{- end }}

{{/* Returns replicaCount as text, which is empty if an autoscaler owns the count. */}}
{{- define "fanfare.replicaCount" -}}
{{ kindIs "invalid" .Values.replicaCount | ternary "" .Values.replicaCount }}
{{- end }}

{{/* Renders the Deployment's replicas field, unless "kubectl scale" or an autoscaler owns it.
Server-side apply, the default in Helm 4, fails if it would change a field that another
manager owns. See https://kubernetes.io/docs/reference/using-api/server-side-apply/. */}}
{{- define "fanfare.replicas" -}}
{{- $count := include "fanfare.replicaCount" . }}
{{- $live := lookup "apps/v1" "Deployment" .Release.Namespace (include "fanfare.name" .) }}
{{- $scaled := false }}
{{- range dig "metadata" "managedFields" list $live }}
  {{- $fields := dig "fieldsV1" "f:spec" dict . }}
  {{- if and (eq .operation "Apply") (hasKey $fields "f:selector") }}
    {{- $scaled = not (hasKey $fields "f:replicas") }}
  {{- end }}
{{- end }}
{{- if not $count }}
  {{- /* Removing a field that Helm still owns would reset the count to 1. */}}
  {{- if and $live (not $scaled) }}replicas: {{ $live.spec.replicas }}{{ end }}
{{- else }}
  {{- $previous := dig "metadata" "annotations" "fanfare/replica-count" $count $live }}
  {{- if or (not $scaled) (ne $previous $count) }}replicas: {{ $count }}{{ end }}
{{- end }}
{{- end }}

{{/* Returns 80% of the memory limit in bytes, or nothing if there is no limit or extraEnv sets
GOMEMLIMIT. Without it, the heap can grow to twice the live data before Go collects garbage. */}}
{{- define "fanfare.goMemoryLimit" -}}
{{- $limits := (.resources | default dict).limits | default dict }}
{{- $limit := include "fanfare.text" ($limits.memory | default 0) }}
{{- range .extraEnv }}
  {{- if eq (.name | default "") "GOMEMLIMIT" }}{{ $limit = "0" }}{{ end }}
{{- end }}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[A-Za-z]*$" $limit }}
{{- with mulf (trimSuffix $unit $limit) (get $units $unit | default 0) 0.8 | int64 }}{{ . }}{{ end }}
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
{{- $_ := set . "flags" (.flags | default dict) }}
{{- if and (kindIs "float64" .image.tag) (ge (float64 .image.tag) 9007199254740992.0) }}
  {{- fail "image.tag must be quoted; Helm rounds numbers of 2^53 or more" }}
{{- end }}
{{- if and (eq .store "sqlite") (gt (int .replicaCount) 1) }}
  {{- fail (printf "SQLite allows only one replica, got %v; set replicaCount=1 or store=postgres" .replicaCount) }}
{{- end }}
{{- if not (or .auth.secretName (pick .flags "jwt-jwks-url" "jwt-public-key-file" "jwt-secret-file" "insecure-allow-remote" | values | compact)) }}
  {{- fail "authentication is required; set auth.secretName, flags.jwt-jwks-url or flags.jwt-public-key-file" }}
{{- end }}
{{- $checksClaim := pick .flags "jwt-audience" "jwt-issuer" | values | compact }}
{{- range .extraEnv }}
  {{- if has .name (list "FANFARE_JWT_AUDIENCE" "FANFARE_JWT_ISSUER") }}{{ $checksClaim = or $checksClaim .value .valueFrom }}{{ end }}
{{- end }}
{{- if and (get .flags "jwt-jwks-url") (not $checksClaim) }}
  {{- fail "flags.jwt-jwks-url requires flags.jwt-audience or flags.jwt-issuer, because a provider can sign other applications' tokens with the same keys" }}
{{- end }}
{{- /* Null, and [] from --set, would be passed as text that no token has. A server with a JWKS
refuses an empty value. */}}
{{- range $name, $value := pick .flags "jwt-audience" "jwt-issuer" }}
  {{- range kindIs "slice" $value | ternary $value (list $value) }}
    {{- $text := include "fanfare.text" . }}
    {{- if or (has $text (list "null" "[]")) (and (get $.flags "jwt-jwks-url") (not $text)) }}
      {{- fail (printf "flags.%s is empty; give it a value, or omit the flag: remove the key, or pass --set-json 'flags.%s=[]'" $name $name) }}
    {{- end }}
  {{- end }}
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
