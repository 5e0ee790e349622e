"""Changes a cluster under load: new certificates and CAs, revocation, TLS rollout, redeployment."""
