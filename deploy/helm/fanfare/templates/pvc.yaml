{{- if eq .Values.store "sqlite" -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "fanfare.name" . }}
  {{- include "fanfare.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.sqlite.storageClassName }}
  storageClassName: {{ include "fanfare.text" . | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.sqlite.size }}
{{- end }}
