// Converts between plain objects and the messages of the .proto files.
//
// Fields are in camel case, and enum values in lower case without their prefix. 64-bit integers are bigints, except
// milliseconds. Requests are checked here, because protobufjs would drop a misspelled field, wrap a number that is out of
// range, and read a string as base64.

import { existsSync } from "node:fs";
import { fileURLToPath } from "node:url";

import protobuf from "protobufjs";

import { RaftCacheError } from "./errors.js";

// Only a clone has prepare.js. Its copy of the .proto files may be missing or outdated, so it uses the originals.
const PROTO = existsSync(new URL("../prepare.js", import.meta.url)) ? "../../../proto" : "../proto";
const root = new protobuf.Root();
root.resolvePath = (_, path) => fileURLToPath(new URL(`${PROTO}/${path}`, import.meta.url));
root.loadSync("raftcache/v1/kv.proto").resolveAll();

export const { methods } = root.lookupService("raftcache.v1.KvService");

export function encode(method, request) {
  const type = methods[method].resolvedRequestType;
  return type.encode(toMessage(type, request)).finish();
}

export function decode(method, data) {
  const type = methods[method].resolvedResponseType;
  return fromMessage(type, type.decode(data));
}

export function checkRequest(condition, problem) {
  if (!condition) throw new RaftCacheError("INVALID_REQUEST", problem);
}

export function toBytes(name, value) {
  checkRequest(typeof value === "string" || value instanceof Uint8Array, `${name} must be a string or a Uint8Array`);
  return typeof value === "string" ? Buffer.from(value) : value;
}

const enumPrefix = (type) => type.valuesById[0].replace("UNSPECIFIED", "");

function toMessage(type, object) {
  checkRequest(object && typeof object === "object", `a ${type.name} must be an object`);
  const message = {};
  for (const [name, value] of Object.entries(object)) {
    if (value === undefined) continue;
    const field = type.fields[name];
    checkRequest(field, `${type.name} has no field ${name}`);
    const other = field.partOf?.oneof.find((each) => each in message);
    checkRequest(!other, `pass ${other} or ${name}, not both`);
    checkRequest(!field.repeated || Array.isArray(value), `${name} must be an array`);
    message[name] = field.repeated ? value.map((each) => toField(field, each)) : toField(field, value);
  }
  return message;
}

function toField({ name, type, resolvedType, long }, value) {
  if (resolvedType instanceof protobuf.Type) return toMessage(resolvedType, value);
  if (resolvedType) {
    const number = resolvedType.values[enumPrefix(resolvedType) + String(value).toUpperCase()];
    checkRequest(number !== undefined, `${name} cannot be ${value}`);
    return number;
  }
  if (type === "bytes") return toBytes(name, value);
  if (type.includes("int")) {
    checkRequest(typeof value === "bigint" || Number.isSafeInteger(value), `${name} must be a bigint or a safe integer`);
    const wrap = type.startsWith("u") ? BigInt.asUintN : BigInt.asIntN;
    checkRequest(wrap(long ? 64 : 32, BigInt(value)) === BigInt(value), `${name} is out of the range of ${type}`);
    return long ? String(value) : Number(value);
  }
  checkRequest(typeof value === (type === "bool" ? "boolean" : type), `${name} must be a ${type}`);
  return value;
}

function fromMessage(type, message) {
  const object = {};
  for (const field of type.fieldsArray) {
    const value = message[field.name];
    if (value === null || (field.partOf && !Object.hasOwn(message, field.name))) continue;
    object[field.name] = field.repeated ? value.map((each) => fromField(field, each)) : fromField(field, value);
  }
  return object;
}

function fromField({ name, type, resolvedType, long }, value) {
  if (resolvedType instanceof protobuf.Type) return fromMessage(resolvedType, value);
  if (resolvedType) return resolvedType.valuesById[value]?.replace(enumPrefix(resolvedType), "").toLowerCase();
  if (long) return (name.endsWith("Ms") ? Number : BigInt)(value.toString());
  return type === "bytes" && value.length === 0 ? Buffer.alloc(0) : value;
}
