apiVersion: apps/v1
kind: Deployment
metadata:
  name: broker
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels: {app: broker}
  template:
    metadata:
      labels: {app: broker}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        fsGroup: 1000
      containers:
        - name: broker
          image: registry.example/ztransport-broker:1
          args:
            - --listen=0.0.0.0:9000
            - --cluster=shop
            - --certificate-chain=/tls/tls.crt
            - --private-key=/tls/tls.key
            - --trust=/tls/ca.crt
            - --client-auth=required
            - --subscriber=orders=billing
            - --subscriber=orders=shipping
          ports:
            - containerPort: 9000
          readinessProbe:
            tcpSocket: {port: 9000}
          resources:
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: broker-tls
            defaultMode: 0440
---
apiVersion: v1
kind: Service
metadata:
  name: broker
spec:
  selector: {app: broker}
  ports:
    - port: 9000
