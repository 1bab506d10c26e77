# A secure cluster of three nodes. docs/deployment.md explains it.
#   docker/kubernetes/secret.sh NAMESPACE | kubectl create -f -
#   kubectl -n NAMESPACE apply -f docker/kubernetes/coterie.yaml
---
# Clients connect here, and reach a node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: coterie
spec:
  selector: { app.kubernetes.io/name: coterie }
  ports:
    - { name: clients, port: 7400, targetPort: clients }
---
# Gives each pod a name in DNS. Nodes must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: coterie-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: coterie }
  ports:
    - { name: peers, port: 7401, targetPort: peers }
---
# Two of a key's three replicas must be up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coterie
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: coterie }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coterie
spec:
  replicas: 3
  serviceName: coterie-peers
  # No node gets ready alone, so none may wait for the one before it.
  podManagementPolicy: Parallel
  # In a rolling update, a node gets its hints and its leaders back before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: { app.kubernetes.io/name: coterie }
  template:
    metadata:
      labels: { app.kubernetes.io/name: coterie }
    spec:
      terminationGracePeriodSeconds: 35
      automountServiceAccountToken: false
      # Else Kubernetes sets variables that begin with COTERIE_, as settings do.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # Preferences, so that a cluster of one machine can try this. For production: DoNotSchedule.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: coterie }
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: coterie }
      containers:
        - name: coterie
          # Built from docker/Dockerfile. Put the name in your registry here.
          image: coterie
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - --secure
            - --listen=0.0.0.0:7400
            - --peer-listen=0.0.0.0:7401
            - --advertise=$(POD_IP):7400
            - --peer-advertise=$(POD_IP):7401
            - --seeds=coterie-0.coterie-peers:7401
            - --seeds=coterie-1.coterie-peers:7401
            - --seeds=coterie-2.coterie-peers:7401
            # Only if all three seeds answer that they are new.
            - --founder=coterie-0
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            - name: COTERIE_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # Empty where Kubernetes does not copy this label from the machine to the pod.
            - name: COTERIE_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            # By these four, `kubectl exec coterie-0 -- coterie ...` acts as the node, too.
            # The volume's top belongs to root, so the node makes a directory of its own there.
            - { name: COTERIE_DATA_DIR, value: /data/node }
            - { name: COTERIE_TLS_CA, value: /tls/ca.crt }
            - { name: COTERIE_TLS_CERT, value: /tls/tls.crt }
            - { name: COTERIE_TLS_KEY, value: /tls/tls.key }
          ports:
            - { name: clients, containerPort: 7400 }
            - { name: peers, containerPort: 7401 }
            - { name: gossip, containerPort: 7401, protocol: UDP }
          # A node answers once it has read its log. It has ten minutes for that.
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
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tls, mountPath: /tls, readOnly: true }
      volumes:
        - name: tls
          # 288 is 0440.
          secret: { secretName: coterie-tls, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
