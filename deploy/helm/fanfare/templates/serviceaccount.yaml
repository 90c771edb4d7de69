{{- if (.Values.serviceAccount).create -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Values.serviceAccount.name | default (include "fanfare.name" .) | quote }}
  {{- include "fanfare.metadata" . | nindent 2 }}
  annotations: {{ include "fanfare.annotations" .Values.serviceAccount.annotations }}
{{- end }}
