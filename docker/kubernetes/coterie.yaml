# A secure three-node cluster. See docs/how-to/deploy-kubernetes.md.
#   docker/kubernetes/secret.sh NAMESPACE | kubectl create -f -
#   kubectl -n NAMESPACE apply -f docker/kubernetes/coterie.yaml
---
# The client Service. It routes only to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: coterie
spec:
  selector: { app.kubernetes.io/name: coterie }
  ports:
    - { name: clients, port: 7400, targetPort: clients }
---
# Gives each pod a DNS name. Includes unready pods, because nodes must find each other to become ready.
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
  # A single node cannot become ready, so ordered startup would deadlock.
  podManagementPolicy: Parallel
  # In a rolling update, let a node receive its hints and regain leadership before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: { app.kubernetes.io/name: coterie }
  template:
    metadata:
      labels: { app.kubernetes.io/name: coterie }
    spec:
      terminationGracePeriodSeconds: 35
      automountServiceAccountToken: false
      # Service links would inject COTERIE_* variables, which could collide with settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # Soft constraints, so that this works on a single machine. Use DoNotSchedule in production.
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
          # Built from docker/Dockerfile. Replace this with the image name in your registry.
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
            # Bootstraps only if all three seeds report that they are new.
            - --bootstrap-node=coterie-0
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
            # These four also let `kubectl exec coterie-0 -- coterie ...` authenticate as the node.
            # The volume root is owned by root, so the node uses a subdirectory.
            - { name: COTERIE_DATA_DIR, value: /data/node }
            - { name: COTERIE_TLS_CA, value: /tls/ca.crt }
            - { name: COTERIE_TLS_CERT, value: /tls/tls.crt }
            - { name: COTERIE_TLS_KEY, value: /tls/tls.key }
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
