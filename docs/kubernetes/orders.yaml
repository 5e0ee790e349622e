apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: orders
spec:
  secretName: orders-tls
  dnsNames: [orders, orders.default.svc]
  usages: [server auth, client auth]
  issuerRef:
    name: my-issuer
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
spec:
  replicas: 2
  selector:
    matchLabels: {app: orders}
  template:
    metadata:
      labels: {app: orders}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        fsGroup: 1000
      containers:
        - name: orders
          image: registry.example/orders:1
          ports:
            - containerPort: 9000
          readinessProbe:
            tcpSocket: {port: 9000}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: orders-tls
            defaultMode: 0440
---
apiVersion: v1
kind: Service
metadata:
  name: orders
spec:
  selector: {app: orders}
  ports:
    - port: 9000
