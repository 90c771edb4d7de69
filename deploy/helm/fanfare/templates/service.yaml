apiVersion: v1
kind: Service
metadata:
  name: {{ include "fanfare.name" . }}
  {{- include "fanfare.metadata" . | nindent 2 }}
  annotations: {{ include "fanfare.annotations" .Values.service.annotations }}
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
---
# This name resolves to the ready pods, so that gRPC clients can choose a replica.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "fanfare.name" . | trunc 54 }}-headless
  {{- include "fanfare.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "fanfare.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: 7420
      appProtocol: {{ empty .Values.tls.secretName | ternary "kubernetes.io/h2c" "https" }}
