{{- if eq .Values.store "postgres" -}}
# The replica count is not in the pod template, because changing that replaces every pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "fanfare.name" . }}-replicas
  {{- include "fanfare.metadata" . | nindent 2 }}
data:
  # Count two extra pods, because a rollout adds one starting and one draining pod.
  FANFARE_REPLICAS: {{ add (.Values.replicaCount | default 1) 2 | quote }}
{{- end }}
