// Creates a ConfigMap every 100 ms and watches them, with plain @grpc/grpc-js, while servers fail.
//
// It needs the files that docs/how-to/grpc.md describes, service-config.json, and KONTIKI_SERVERS=IP:PORT,...
const { randomUUID } = require("node:crypto");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const resource = { version: "v1", resource: "configmaps" };
const failover = { "kontiki-failover": "true" };

function connect() {
  const proto = process.env.KONTIKI_PROTO ?? "proto/api/resources.proto";
  const { Resources } = grpc.loadPackageDefinition(loader.loadSync(proto, { keepCase: true, enums: String, longs: String })).kontiki.api.v1;
  const [ca, key, cert] = ["ca.crt", "admin.key", "admin.crt"].map((name) => fs.readFileSync(name));
  return new Resources(`ipv4:${process.env.KONTIKI_SERVERS}`, grpc.credentials.createSsl(ca, key, cert), {
    "grpc.ssl_target_name_override": "kubernetes",
    "grpc.default_authority": "kubernetes",
    "grpc.keepalive_time_ms": 500,
    "grpc.keepalive_timeout_ms": 1000,
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.max_reconnect_backoff_ms": 1000,
    "grpc.service_config": fs.readFileSync("service-config.json", "utf8"),
  });
}

function report(verb, object) {
  console.log(verb, JSON.parse(object.raw).metadata.name);
}

async function waitOrThrow(error) {
  if (error.code !== grpc.status.UNAVAILABLE) throw error;
  await sleep(100);
}

async function watch(resources) {
  const request = { resource, label_selector: "example=javascript", bookmarks: true };
  for (;;) {
    try {
      for await (const change of resources.Watch(request, grpc.Metadata.fromHttp2Headers(failover))) {
        request.after_revision = change.revision;
        if (change.type === "ADDED") report("watched", change.object);
      }
    } catch (error) {
      await waitOrThrow(error);
    }
  }
}

async function create(resources) {
  const body = { apiVersion: "v1", kind: "ConfigMap", metadata: { generateName: "javascript-", labels: { example: "javascript" } } };
  const request = { resource, namespace: "default", object: { raw: Buffer.from(JSON.stringify(body)) } };
  const metadata = grpc.Metadata.fromHttp2Headers({ ...failover, "idempotency-key": randomUUID() });
  // The library gives up after five attempts, which an election can outlast.
  for (;;) {
    try {
      return await promisify(resources.Create).call(resources, request, metadata, { deadline: Date.now() + 30_000 });
    } catch (error) {
      await waitOrThrow(error);
    }
  }
}

async function main() {
  const resources = connect();
  watch(resources);
  for (;;) {
    report("created", await create(resources));
    await sleep(100);
  }
}

main();
