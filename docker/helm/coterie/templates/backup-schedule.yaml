{{- if .Values.backups.schedule.destination }}
{{- if and (hasPrefix "/" .Values.backups.schedule.destination) (not .Values.backups.claimName) }}
{{- fail "backups.schedule.destination is a directory, so it requires backups.claimName" }}
{{- end }}
# The cluster stores its backup schedule and runs the backups itself. This Job only sets the schedule.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "coterie.name" . }}-backup-schedule
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "coterie.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Waits until the cluster has formed, and every pod can access the destination.
  activeDeadlineSeconds: 7200
  template:
    metadata:
      labels:
        {{- include "coterie.jobSelector" . | nindent 8 }}
    spec:
      {{- include "coterie.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: schedule
          {{- include "coterie.container" . | nindent 10 }}
          args:
            - --node={{ include "coterie.name" . }}:7400
            - --ca=/tls/ca.crt
            - --cert=/tls/tls.crt
            - --cert-key=/tls/tls.key
            - backup
            - schedule
            - {{ .Values.backups.schedule.destination | quote }}
            - --wait
            - --every={{ .Values.backups.schedule.every }}
            - --keep={{ .Values.backups.schedule.keep }}
            {{- with .Values.backups.schedule.keepFor }}
            - --keep-for={{ . }}
            {{- end }}
          volumeMounts:
            - { name: tls, mountPath: /tls, readOnly: true }
      volumes:
        {{- include "coterie.tlsVolume" . | nindent 8 }}
{{- end }}
