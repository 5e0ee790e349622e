// A session of Camunda's SDK. The edge's address and credentials come from the environment.
import { Camunda8 } from '@camunda8/sdk'

const JOB_SECONDS_MAX = 15
const CODES = { 5: 'NOT_FOUND', 6: 'ALREADY_EXISTS' }
const client = new Camunda8().getZeebeGrpcApiClient()

// Runs one step, and prints its result or gRPC status.
async function step(name, call) {
  try {
    console.log(`${name}: ${await call()}`)
  } catch (error) {
    console.log(`${name}: ${CODES[error.code] ?? error}`)
  }
}

async function deploy() {
  const { deployments } = await client.deployResource({ processFilename: process.argv[2] })
  return deployments[0].process.bpmnProcessId
}

async function create(bpmnProcessId) {
  const variables = { amount: 7 }
  return (await client.createProcessInstance({ bpmnProcessId, variables })).bpmnProcessId
}

async function publish() {
  const message = { name: 'paid', correlationKey: '7', messageId: 'node' }
  await client.publishMessage({ ...message, variables: {}, timeToLive: 1000 })
  return 'published'
}

// Makes a worker's handler, and a promise that waits until it has completed a job.
function handler() {
  let resolve
  const done = new Promise((found, failed) => {
    resolve = found
    setTimeout(failed, JOB_SECONDS_MAX * 1000, new Error('no job came'))
  })
  const taskHandler = async (job) => {
    const completed = await job.complete({ paid: job.variables.amount })
    resolve('completed')
    return completed
  }
  return { taskHandler, done }
}

const polling = handler()
const streaming = handler()
client.createWorker({ taskType: 'pay', taskHandler: polling.taskHandler })
await client.streamJobs({
  type: 'pack',
  worker: 'session',
  timeout: 60_000,
  taskHandler: streaming.taskHandler
})
await step('topology', async () => (await client.topology()).gatewayVersion)
await step('deploy', deploy)
await step('create', () => create('order'))
await step('unknown process', () => create('unknown'))
await step('publish', publish)
await step('publish again', publish)
await step('polling worker', () => polling.done)
await step('job stream', () => streaming.done)
process.exit()
