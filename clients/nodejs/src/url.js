// Parses `raftcache://[USER:PASSWORD@]HOST[:PORT],...[/NAMESPACE][?PARAMETER=VALUE&...]`, as the Python client does.
//
// An error quotes no part of the URL, because a typo can move the password into any of them.

import { isUtf8 } from "node:buffer";
import { readFileSync } from "node:fs";
import { homedir } from "node:os";
import { unescape } from "node:querystring";
import { createSecureContext } from "node:tls";

import { RaftCacheError } from "./errors.js";

const TLS_FILES = ["ca", "cert", "key"];
const PARAMETERS = ["tls", ...TLS_FILES, "password_file", "token_file", "allow_plaintext", "cache_prefix"];
const URL_PARTS = /^(?:([^:/?#]*)(?::([^/?#]*))?@)?([^/?#@]*)(?:\/([^?#@]*))?(?:\?([^#@]*))?$/;
const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\]):/i;

/** Returns the `addresses`, the `namespace`, the `tls` context if any, and a function that reads the credentials. */
export function parseUrl(url) {
  check(typeof url === "string", "must be a string, such as raftcache://127.0.0.1:7400");
  const text = url.trim().replace(/(^|,)raftcache:\/\//g, "$1");
  check(!/^[\w+.-]*:\/\//.test(text), "must begin with raftcache://");
  check(URL_PARTS.test(text), "has a / ? # or @ in a user, password or parameter that is not percent-encoded");
  const [, user = "", secret = "", hosts, path = "", query = ""] = URL_PARTS.exec(text);
  check(!/^:?@/.test(text), "has no user or token before its @");
  check(!/^[^/?]*\/+(\?|$)/.test(text), "has no namespace after its /; remove the / for the default namespace");
  const addresses = hosts.split(",").map((host) => host.trim()).filter(Boolean).map(withPort);
  check(addresses.length > 0, "does not specify a host");
  const namespace = unescape(path).replace(/\/$/, "");
  check(/^[\w.-]*$/.test(namespace), "must have the name of one namespace as its path");
  const parameters = parseQuery(query);
  const tls = tlsContext(parameters);
  const mayBeSent = flag(parameters, "allow_plaintext") || tls || addresses.every((each) => LOOPBACK.test(each));
  check(
    mayBeSent || !(user || secret || parameters.token_file),
    "would send a secret to another machine unencrypted: add tls=true or ca=FILE, or else allow_plaintext=true",
  );
  return { addresses, namespace, tls, readAuthorization: () => authorization(octets(user), octets(secret), parameters) };
}

function check(condition, problem) {
  if (!condition) throw new RaftCacheError("CONFIG", `the URL ${problem}`);
}

function withPort(endpoint) {
  const [, host, port = 7400] = /^([\w.-]+|\[[\w:.%]+\])(?::(\d+))?$/.exec(endpoint) ?? [];
  check(host && port > 0 && port < 65536, "has an endpoint that is not host:port; put an IPv6 address in brackets");
  return `${host}:${port}`;
}

function parseQuery(query) {
  const parameters = {};
  for (const pair of query.split("&").filter(Boolean)) {
    const [name, value] = pair.split(/=(.*)/s);
    check(PARAMETERS.includes(name), `has an unknown parameter; the valid parameters are ${PARAMETERS.join(", ")}`);
    check(value && !parameters[name], `must specify ${name} once, with a value`);
    parameters[name] = unescape(value);
  }
  return parameters;
}

function flag(parameters, name) {
  if (!parameters[name]) return undefined;
  const isTrue = /^(true|1|yes|on)$/i.test(parameters[name]);
  check(isTrue || /^(false|0|no|off)$/i.test(parameters[name]), `must set ${name} to true or false`);
  return isTrue;
}

/** Percent-decodes `text` into one character per byte, because a password need not be UTF-8. */
function octets(text) {
  const decode = (_, hex) => String.fromCharCode(parseInt(hex, 16));
  return Buffer.from(text).toString("latin1").replace(/%([\da-f]{2})/gi, decode);
}

function readFile(parameters, name) {
  if (!parameters[name]) return undefined;
  let content;
  try {
    content = readFileSync(parameters[name].replace(/^~(?=\/)/, homedir));
  } catch (error) {
    check(false, `has a ${name} that cannot be read: ${error.code}`);
  }
  check(isUtf8(content) && !content.includes(0), `has a ${name} that is not UTF-8 text`);
  // A chain of certificates may have been joined from several files, each with its byte order mark.
  content = content.toString().replace(/^\ufeff/gm, "").replace(/[\r\n]+$/, "");
  check(name !== "password_file" || !/\s$/.test(content), "has a password_file with a space or tab at its end");
  check(content, `has a ${name} that is empty`);
  return Buffer.from(content).toString("latin1");
}

function tlsContext(parameters) {
  const hasFiles = TLS_FILES.some((name) => parameters[name]);
  if (!(flag(parameters, "tls") ?? hasFiles)) return check(!hasFiles, "has tls=false, but also specifies TLS files");
  check(!parameters.cert === !parameters.key, "must specify cert and key together");
  const [ca, cert, key] = TLS_FILES.map((name) => readFile(parameters, name));
  try {
    return createSecureContext({ ca, cert, key });
  } catch (error) {
    check(false, `specifies unusable TLS files: ${error.code}`);
  }
}

/** Returns the value of the `authorization` header, or undefined without credentials. */
function authorization(user, secret, parameters) {
  if (user.startsWith("rct_") && !secret) [user, secret] = ["", user];
  const password = (user && secret) || readFile(parameters, "password_file");
  const token = ((!user && secret) || readFile(parameters, "token_file"))?.trim();
  if (token !== undefined) {
    check(!password, "must specify a password or a token, not both");
    check(/^[ -~]+$/.test(token), "has a token that is not printable ASCII");
    return `Bearer ${token}`;
  }
  check(!user === !password, "must specify a user and a password together");
  check(!user.includes(":"), "has a colon in the user name");
  return password && `Basic ${btoa(`${user}:${password}`)}`;
}
