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
  # Five years. With the default of 90 days, cert-manager refuses the renewBefore below.
  duration: 43800h
  # One year: longer than a service's certificate lasts, 90 days by default. Otherwise an old
  # copy of the CA expires while it is still in use.
  renewBefore: 8760h
  privateKey:
    algorithm: ECDSA
    size: 256
    # Since cert-manager 1.18, a renewal otherwise changes the key, and services with different
    # copies of ca.crt refuse each other with UntrustedIssuer.
    rotationPolicy: Never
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
