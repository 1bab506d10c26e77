{{- if .Values.tls.certManager.issuerRef }}
{{- $name := include "coterie.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "coterie.labels" . | nindent 4 }}
spec:
  secretName: {{ include "coterie.tlsSecret" . | quote }}
  issuerRef: {{ toJson .Values.tls.certManager.issuerRef }}
  commonName: coterie node
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8 }
  # Nodes are clients of each other.
  usages: [digital signature, server auth, client auth]
  ipAddresses: [127.0.0.1]
  dnsNames:
    # Nodes and Coterie clients verify the first name. The others are for generic clients such as curl.
    - coterie-node
    - localhost
    - {{ $name }}
    {{- range list $name (printf "*.%s-peers" $name) }}
    - "{{ . }}.{{ $.Release.Namespace }}"
    - "{{ . }}.{{ $.Release.Namespace }}.svc"
    - "{{ . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}"
    {{- end }}
    {{- range .Values.tls.certManager.extraDnsNames }}
    - {{ . | quote }}
    {{- end }}
{{- end }}
