# The client Service. It routes only to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "coterie.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "coterie.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "coterie.selector" . | nindent 4 }}
  ports:
    - { name: clients, port: 7400, targetPort: clients }
---
# Gives each pod a DNS name. Includes unready pods, because nodes must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "coterie.name" . }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "coterie.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "coterie.selector" . | nindent 4 }}
  ports:
    - { name: peers, port: 7401, targetPort: peers }
