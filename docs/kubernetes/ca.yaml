apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: my-ca
spec:
  isCA: true
  commonName: my-ca
  secretName: my-ca
  duration: 43800h # five years
  renewBefore: 8760h # one year: longer than a service's certificate lasts
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Never # so that the old and the new ca.crt verify the same certificates
  issuerRef:
    name: self-signed
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: my-issuer
spec:
  ca:
    secretName: my-ca
