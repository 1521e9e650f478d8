package raftcache

import (
	"net"
	"net/url"
	"regexp"
	"strconv"
	"strings"
)

const (
	scheme         = "raftcache://"
	defaultPort    = "7400"
	parameterNames = "tls|ca|cert|key|password_file|token_file|allow_plaintext|cache_prefix"
)

var (
	urlPattern       = regexp.MustCompile(`^(?:([^/?#]*)@)?([^/?#@]*)(?:/([^/?#@]*)/?)?(?:\?([^#@]*))?$`)
	hostPattern      = regexp.MustCompile(`^(?:([\w.-]+)|\[([\w:.%]+)\])(?::(\d+))?$`)
	namespacePattern = regexp.MustCompile(`^[\w.-]*$`)
	parameterPattern = regexp.MustCompile(`^(` + parameterNames + `)=(.+)$`)
	escapePattern    = regexp.MustCompile(`%[[:xdigit:]]{2}`)
	flagValues       = map[string]bool{
		"true": true, "1": true, "yes": true, "on": true, "false": false, "0": false, "no": false, "off": false,
	}
)

// config holds the parts of a URL.
type config struct {
	addresses          []string
	namespace          string
	user               string // It is empty if the secret is a token.
	secret, secretFile string
	tls                bool
	ca, cert, key      string
}

// parseURL quotes no part of the URL in its errors, because a typo can move the password into any of them.
func parseURL(text string) (*config, error) {
	text = strings.ReplaceAll(strings.TrimPrefix(strings.TrimSpace(text), scheme), ","+scheme, ",")
	parts := urlPattern.FindStringSubmatch(text)
	if parts == nil || !namespacePattern.MatchString(unescape(parts[3])) {
		return nil, newError(ErrConfig, "the URL must be %s[USER:PASSWORD@]HOST[:PORT],...[/NAMESPACE][?PARAMETER=VALUE&...], "+
			"with / ? # @ percent-encoded in a user, password or parameter", scheme)
	}
	// An unset shell variable must not select the default namespace or user.
	beforeQuery, _, _ := strings.Cut(text, "?")
	if strings.Contains(beforeQuery, "/") && strings.Trim(parts[3], "/") == "" {
		return nil, newError(ErrConfig, "the URL has no namespace after its /; add one, or remove the / for the default namespace")
	}
	if strings.HasPrefix(strings.TrimPrefix(text, ":"), "@") {
		return nil, newError(ErrConfig, "the URL has no user or token before its @; add one, or remove the @")
	}
	query, err := parseQuery(parts[4])
	if err != nil {
		return nil, err
	}
	c := &config{namespace: unescape(parts[3]), ca: query["ca"], cert: query["cert"], key: query["key"]}
	c.tls = flagValues[query["tls"]] || c.ca+c.cert != ""
	c.secretFile = query["password_file"] + query["token_file"]
	user, secret, _ := strings.Cut(parts[1], ":")
	c.user, c.secret = unescape(user), unescape(secret)
	if strings.HasPrefix(c.user, "rct_") && c.secret == "" {
		c.user, c.secret = "", c.user
	}
	hasPassword := query["password_file"] != "" || c.user != "" && c.secret != ""
	hasToken := query["token_file"] != "" || c.user == "" && c.secret != ""
	if hasToken {
		c.user = ""
	}
	loopback := true
	for _, endpoint := range strings.FieldsFunc(parts[2], func(r rune) bool { return r == ',' || r == ' ' }) {
		host, port, ok := splitEndpoint(endpoint)
		if !ok {
			return nil, newError(ErrConfig, "an endpoint of the URL is not host:port; put an IPv6 address in brackets")
		}
		loopback = loopback && (host == "localhost" || net.ParseIP(host).IsLoopback())
		c.addresses = append(c.addresses, net.JoinHostPort(host, port))
	}
	switch {
	case len(c.addresses) == 0:
		return nil, newError(ErrConfig, "the URL does not specify a host")
	case c.tls && query["tls"] != "" && !flagValues[query["tls"]]:
		return nil, newError(ErrConfig, "the URL has tls=false, but also specifies TLS files")
	case (c.cert == "") != (c.key == ""):
		return nil, newError(ErrConfig, "a client certificate requires its private key: specify both cert and key")
	case hasPassword != (c.user != "") || strings.Contains(c.user, ":"):
		return nil, newError(ErrConfig, "specify either a user (without a colon) and a password, or a token")
	case (hasPassword || hasToken) && !c.tls && !loopback && !flagValues[query["allow_plaintext"]]:
		return nil, newError(ErrConfig, "the password or token would cross the network unencrypted: use TLS, or allow_plaintext=true")
	}
	return c, nil
}

func parseQuery(text string) (map[string]string, error) {
	query := map[string]string{}
	for _, pair := range strings.FieldsFunc(text, func(r rune) bool { return r == '&' }) {
		parts := parameterPattern.FindStringSubmatch(pair)
		if parts == nil || query[parts[1]] != "" {
			return nil, newError(ErrConfig, "the URL has an unknown, empty or repeated parameter; the valid parameters are %s", parameterNames)
		}
		name, value := parts[1], unescape(parts[2])
		if name == "tls" || name == "allow_plaintext" {
			value = strings.ToLower(value)
			if _, ok := flagValues[value]; !ok {
				return nil, newError(ErrConfig, "the URL's %s must be true or false", name)
			}
		}
		query[name] = value
	}
	return query, nil
}

func splitEndpoint(endpoint string) (host, port string, ok bool) {
	parts := hostPattern.FindStringSubmatch(endpoint)
	if parts == nil {
		return "", "", false
	}
	if port = parts[3]; port == "" {
		port = defaultPort
	}
	number, err := strconv.ParseUint(port, 10, 16)
	return parts[1] + parts[2], port, err == nil && number > 0
}

// unescape decodes percent-encoding, and keeps a stray percent sign as the Python client does.
func unescape(text string) string {
	return escapePattern.ReplaceAllStringFunc(text, func(escape string) string {
		decoded, _ := url.PathUnescape(escape)
		return decoded
	})
}
