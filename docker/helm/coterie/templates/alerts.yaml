{{- if and .Values.prometheus.enabled .Values.prometheus.alerts }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "coterie.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "coterie.labels" . | nindent 4 }}
    {{- with .Values.prometheus.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- /* The file is a symbolic link to docker/alerts.yml. `helm package` stores its content. */}}
  groups:
    {{- (.Files.Get "alerts.yml" | fromYaml).groups | required "alerts.yml has no rules: copy docker/alerts.yml into the chart" | toYaml | nindent 4 }}
{{- end }}
