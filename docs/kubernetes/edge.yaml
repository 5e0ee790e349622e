apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: edge
spec:
  serviceName: edge
  # Replicas do not know each other's jobs. To separate tenants, run one, or let the gateway check
  # them (--forward-credentials).
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: edge}
  template:
    metadata:
      labels: {app: edge}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 1000
      containers:
        - name: edge
          image: registry.example/edge:1
          args:
            - --listen=0.0.0.0:26500
            - --upstream=zeebe-gateway:26500
            - --dial=plaintext
            - --certificate-chain=/tls/tls.crt
            - --private-key=/tls/tls.key
            - --access=/rules/access.toml
            - --users=/secrets/users
            - --token-endpoint=0.0.0.0:8443
            - --token-endpoint-url=https://edge:8443
            - --token-keys=/secrets/token-keys.json
            - --audit=/audit/log
            - --audit-key=/secrets/$(POD).key
            - --audit-stdout
            - --metrics=0.0.0.0:9600
            - --drain-timeout=20s
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: grpc, containerPort: 26500}
            - {name: tokens, containerPort: 8443}
            - {name: metrics, containerPort: 9600}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 4
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 500m, memory: 384Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: secrets, mountPath: /secrets, readOnly: true}
            - {name: rules, mountPath: /rules, readOnly: true}
            - {name: audit, mountPath: /audit}
      volumes:
        - name: tls
          secret: {secretName: edge-tls, defaultMode: 0440}
        - name: secrets
          secret: {secretName: edge, defaultMode: 0440}
        - name: rules
          configMap: {name: edge}
  volumeClaimTemplates:
    - metadata:
        name: audit
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: edge
spec:
  selector: {app: edge}
  ports:
    - {name: grpc, port: 26500}
    - {name: tokens, port: 8443}
