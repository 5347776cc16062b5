# Three Starling nodes that form a cluster by themselves, with TLS and tokens.
# The Helm chart in deploy/helm also has autoscaling. See docs/guides/operate/kubernetes.md.
#
#   starling secret new | kubectl create secret generic starling-secret --from-file=secret=/dev/stdin
#   kubectl apply --filename deploy/kubernetes/statefulset.yaml
#   kubectl port-forward service/starling 8000 8001
#
# To scale up, run `kubectl scale statefulset starling --replicas 5`. To scale down,
# first run `starling node remove ID` for each node that will go, then scale, and
# then delete the volume claims of those nodes.
apiVersion: v1
kind: Service
metadata:
  name: starling-peers
  labels: { app: starling }
spec:
  # This headless Service gives each pod a DNS name. The names are published before the
  # pods are ready, because the nodes must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: starling }
  ports:
    - { name: metrics, port: 8002 }
    - { name: peer, port: 8003 }
---
apiVersion: v1
kind: Service
metadata:
  name: starling
  labels: { app: starling }
spec:
  selector: { app: starling }
  ports:
    - { name: rest, port: 8000 }
    - { name: grpc, port: 8001 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: starling
spec:
  # Two of the three nodes must stay up to keep the quorum.
  maxUnavailable: 1
  selector:
    matchLabels: { app: starling }
---
# Only pods labeled starling-client=true can reach REST and gRPC, and only nodes can reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: starling
spec:
  podSelector:
    matchLabels: { app: starling }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app: starling }
    - from:
        - podSelector:
            matchLabels: { starling-client: "true" }
      ports:
        - { port: 8000 }
        - { port: 8001 }
        - { port: 8002 }
    # Any namespace can reach the metrics port, because Prometheus usually runs in its own.
    - from:
        - namespaceSelector: {}
      ports:
        - { port: 8002 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: starling
  labels: { app: starling }
spec:
  serviceName: starling-peers
  replicas: 3
  # Start all pods at once, because none becomes ready until all three have found each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: starling }
  template:
    metadata:
      labels: { app: starling }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8002"
        # Prometheus needs the CA certificate and a token with the role `viewer`.
        prometheus.io/scheme: https
    spec:
      # After SIGTERM a node reports that it is not ready and keeps serving for 5 s (`shutdown_delay`).
      # Within 20 s more (`shutdown_grace`) it hands over its vote and its models, and lets running requests finish.
      terminationGracePeriodSeconds: 60
      # Otherwise a Service named starling-metrics would set STARLING_METRICS_PORT, which configures the node.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: starling }
      containers:
        - name: starling
          image: starling:0.1.0
          args:
            - serve
            - --data-dir=/data
            - --host=0.0.0.0
            - --advertise=$(POD_NAME).starling-peers.$(POD_NAMESPACE).svc
            - --bootstrap-expect=3
            - --join=starling-0.starling-peers:8003,starling-1.starling-peers:8003,starling-2.starling-peers:8003
            # Clients of `kubectl port-forward` need a token too, and the certificate is valid for the Service's
            # names and the pod IP that Prometheus scrapes.
            - --trust-loopback=false
            - --tls-names=starling,starling.$(POD_NAMESPACE),starling.$(POD_NAMESPACE).svc,starling.$(POD_NAMESPACE).svc.cluster.local,$(POD_IP)
            # Longer timeouts than the defaults, because pods on shared machines can stall.
            - --election-timeout-min=600ms
            - --election-timeout-max=1200ms
            - --heartbeat-interval=100ms
            # Longer than three failures of the readiness probe, so that the Service drops a removed node while it still serves.
            - --shutdown-delay=5s
            # For batch jobs on a ReadWriteMany volume, uncomment this line and the two `shared` lines below.
            #- --job-places=/shared
          env:
            # A variable instead of a flag, so that commands in `kubectl exec` use the secret too.
            - { name: STARLING_SECRET_FILE, value: /etc/starling/secret }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          ports:
            - { name: rest, containerPort: 8000 }
            - { name: grpc, containerPort: 8001 }
            - { name: metrics, containerPort: 8002 }
            - { name: peer, containerPort: 8003 }
          startupProbe:
            httpGet: { path: /livez, port: metrics, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /livez, port: metrics, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: metrics, scheme: HTTPS }
            periodSeconds: 1
            timeoutSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: "1", memory: 512Mi }
            # Requests and responses can use a quarter of this. See docs/guides/operate/tuning.md for sizing.
            limits: { memory: 2Gi }
          volumeMounts:
            # The node writes only to this volume, including its temporary files.
            - { name: data, mountPath: /data }
            # For commands that you run in the pod: kubectl exec starling-0 -- starling …
            - { name: tmp, mountPath: /tmp }
            - { name: secret, mountPath: /etc/starling, readOnly: true }
            #- { name: shared, mountPath: /shared }
      volumes:
        - { name: tmp, emptyDir: { sizeLimit: 1Gi } }
        - { name: secret, secret: { secretName: starling-secret, defaultMode: 0440 } }
        #- { name: shared, persistentVolumeClaim: { claimName: shared } }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
