{{- if .Values.prometheus.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "coterie.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "coterie.labels" . | nindent 4 }}
    {{- with .Values.prometheus.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "coterie.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: clients
      scheme: https
      interval: {{ .Values.prometheus.interval }}
      authorization:
        credentials:
          name: {{ required "prometheus.enabled requires prometheus.tokenSecret" .Values.prometheus.tokenSecret | quote }}
          key: token
      tlsConfig:
        serverName: coterie-node
        ca:
          secret: { name: {{ include "coterie.tlsSecret" . | quote }}, key: ca.crt }
      # The alert rules and the dashboard expect these two labels.
      relabelings:
        - { targetLabel: job, replacement: coterie }
        - { targetLabel: node, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
