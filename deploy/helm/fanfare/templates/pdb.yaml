{{- if and (eq .Values.store "postgres") (or (not (include "fanfare.replicaCount" .)) (gt (int .Values.replicaCount) 1)) -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "fanfare.name" . }}
  {{- include "fanfare.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  # A database outage makes every pod unready, which must not block node drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "fanfare.selector" . | nindent 6 }}
{{- end }}
