apiVersion: v1
kind: Service
metadata:
  {{- include "fanfare.metadata" . | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "fanfare.selector" . | nindent 4 }}
  # The metrics port has no authentication, so the Service does not expose it.
  ports:
    - name: grpc
      port: 7420
      appProtocol: {{ empty .Values.tls.secretName | ternary "kubernetes.io/h2c" "https" }}
    - name: http
      port: 7480
      appProtocol: {{ empty .Values.tls.secretName | ternary "http" "https" }}
