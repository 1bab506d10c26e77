{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "coterie.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "coterie.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "coterie.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Nodes also need the client port, because the CLI in one pod connects to the others.
    - ports:
        - { port: 7400, protocol: TCP }
        - { port: 7401, protocol: TCP }
        - { port: 7401, protocol: UDP }
      from:
        - podSelector:
            matchLabels:
              {{- include "coterie.selector" . | nindent 14 }}
        {{- range .Values.networkPolicy.peers }}
        - {{ toJson . }}
        {{- end }}
    - ports:
        - { port: 7400, protocol: TCP }
      from:
        - podSelector:
            matchLabels:
              {{- include "coterie.jobSelector" . | nindent 14 }}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
