{{- $name := include "coterie.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "coterie.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # A single node cannot become ready, so ordered startup would deadlock.
  podManagementPolicy: Parallel
  # In a rolling update, let a node receive its hints and regain leadership before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "coterie.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "coterie.selector" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "coterie.pod" . | nindent 6 }}
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      # The grace period includes the preStop hook. The shutdown itself needs up to 35 seconds.
      terminationGracePeriodSeconds: {{ add .Values.maxStopWaitSeconds 40 }}
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" $.Values.zones.required }}
          labelSelector:
            matchLabels:
              {{- include "coterie.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: coterie
          {{- include "coterie.container" . | nindent 10 }}
          args:
            - serve
            - --secure
            - --listen=0.0.0.0:7400
            - --peer-listen=0.0.0.0:7401
            - --advertise=$(POD_IP):7400
            - --peer-advertise=$(POD_IP):7401
            # These do not depend on the number of replicas, so scaling restarts no pod.
            {{- range until 3 }}
            - --seeds={{ $name }}-{{ . }}.{{ $name }}-peers:7401
            {{- end }}
            - --expected-nodes=3
            # Bootstraps only if all three seeds report that they are new.
            - --bootstrap-node={{ $name }}-0
            {{- with .Values.region }}
            - --region={{ . }}
            {{- end }}
            {{- if .Values.backups.encryptionKeySecret }}
            - --backup-key-file=/backup-key/key
            {{- end }}
            {{- range $setting, $value := .Values.settings }}
            {{- /* Plain formatting would print a large number with an exponent. */}}
            - {{ printf "--%s=%s" $setting (ternary (toString $value) (toJson $value) (kindIs "string" $value)) | quote }}
            {{- end }}
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            - name: COTERIE_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # Empty unless Kubernetes copies this label from the Kubernetes node to the pod.
            - name: COTERIE_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            # The volume root is owned by root, so the node uses a subdirectory.
            - { name: COTERIE_DATA_DIR, value: /data/node }
            {{- include "coterie.tlsVariables" . | nindent 12 }}
          {{- with .Values.backups.credentialsSecret }}
          envFrom:
            - secretRef: { name: {{ . | quote }} }
          {{- end }}
          ports:
            - { name: clients, containerPort: 7400 }
            - { name: peers, containerPort: 7401 }
            - { name: gossip, containerPort: 7401, protocol: UDP }
          # A node responds only after WAL recovery. Allow ten minutes for that.
          startupProbe:
            httpGet: { scheme: HTTPS, port: clients, path: /healthz }
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { scheme: HTTPS, port: clients, path: /healthz }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { scheme: HTTPS, port: clients, path: /readyz }
            periodSeconds: 2
            timeoutSeconds: 2
          # Readiness does not show that the other nodes can do without this one. Kubernetes stops
          # the pod even if the hook fails.
          lifecycle:
            preStop:
              exec:
                command:
                  - coterie
                  - node
                  - check-stop
                  - --allow-unavoidable
                  - --wait
                  - --max-wait={{ int .Values.maxStopWaitSeconds }}s
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- if .Values.backups.claimName }}
            - { name: backups, mountPath: /backups }
            {{- end }}
            {{- if .Values.backups.encryptionKeySecret }}
            - { name: backup-key, mountPath: /backup-key, readOnly: true }
            {{- end }}
      volumes:
        {{- include "coterie.tlsVolume" . | nindent 8 }}
        {{- with .Values.backups.claimName }}
        - name: backups
          persistentVolumeClaim: { claimName: {{ . | quote }} }
        {{- end }}
        {{- with .Values.backups.encryptionKeySecret }}
        - name: backup-key
          secret: { secretName: {{ . | quote }}, defaultMode: 288 }
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size | quote }} }
