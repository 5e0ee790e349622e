// The identity provider of the edge's tests: it issues access tokens to programs over TLS.
// node provider.js SETTINGS.json prints its port, and then the path of each request.
import fs from 'node:fs'
import https from 'node:https'
import Provider from 'oidc-provider'

const { port, chain, key, ca, jwks } = JSON.parse(fs.readFileSync(process.argv[2], 'utf8'))

const client = (id, method, more = {}) => ({
  client_id: id,
  client_secret: `${id}-secret`,
  grant_types: ['client_credentials'],
  response_types: [],
  redirect_uris: [],
  token_endpoint_auth_method: method,
  id_token_signed_response_alg: jwks.keys[0].alg,
  ...more
})

const server = https.createServer({
  cert: fs.readFileSync(chain),
  key: fs.readFileSync(key),
  ca: fs.readFileSync(ca),
  requestCert: true,
  rejectUnauthorized: false
})

server.listen(port, '127.0.0.1', () => {
  const issuer = `https://localhost:${server.address().port}`
  const provider = new Provider(issuer, {
    clients: [
      client('worker', 'client_secret_basic'), // as pyzeebe authenticates
      client('deployer', 'client_secret_post'), // as the Java and JavaScript clients do
      client('bound', 'client_secret_post', { tls_client_certificate_bound_access_tokens: true })
    ],
    jwks,
    features: {
      clientCredentials: { enabled: true },
      devInteractions: { enabled: false },
      mTLS: {
        enabled: true,
        certificateBoundAccessTokens: true,
        getCertificate: (context) => context.socket.getPeerX509Certificate()
      },
      resourceIndicators: {
        enabled: true,
        defaultResource: () => 'urn:orders',
        getResourceServerInfo: (_, resource) => ({
          scope: '',
          audience: resource.replace('urn:', ''),
          accessTokenTTL: 300,
          accessTokenFormat: 'jwt',
          jwt: { sign: { alg: jwks.keys[0].alg } }
        })
      }
    }
  })
  const answer = provider.callback()
  server.on('request', (request, response) => {
    console.log(request.url)
    answer(request, response)
  })
  console.log(server.address().port)
})
