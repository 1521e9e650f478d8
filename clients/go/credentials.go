package raftcache

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"net"
	"os"
	"strings"

	"google.golang.org/grpc/credentials"
)

// authorization returns the value of the header that signs a call in, or "" without credentials.
func (c *config) authorization() (string, error) {
	secret := c.secret
	if secret == "" && c.secretFile == "" {
		return "", nil
	}
	if secret == "" {
		content, err := os.ReadFile(c.secretFile)
		if err != nil { // The path is left out, in case it is the secret itself.
			return "", newError(ErrConfig, "the URL's password_file or token_file cannot be read: %v", errors.Unwrap(err))
		}
		secret = strings.TrimRight(string(content), "\r\n")
	}
	if c.user != "" {
		return "Basic " + base64.StdEncoding.EncodeToString([]byte(c.user+":"+secret)), nil
	}
	secret = strings.TrimSpace(secret)
	if secret == "" || strings.IndexFunc(secret, func(r rune) bool { return r < ' ' || r > '~' }) >= 0 {
		return "", newError(ErrConfig, "the token is empty, or has characters other than printable ASCII")
	}
	return "Bearer " + secret, nil
}

// reloadSecret reads the secret's file again, and reports whether that gives another header than the refused one.
func (c *Client) reloadSecret(refused string) bool {
	if info, err := os.Stat(c.config.secretFile); err != nil || !info.Mode().IsRegular() {
		return false // A pipe can be read only once.
	}
	header, err := c.config.authorization()
	if err != nil {
		return false
	}
	c.authorization.Store(&header)
	return header != refused
}

func (c *config) loadTLS() (credentials.TransportCredentials, error) {
	settings := &tls.Config{MinVersion: tls.VersionTLS12}
	if c.ca != "" {
		settings.RootCAs = x509.NewCertPool()
		if pem, err := os.ReadFile(c.ca); err != nil || !settings.RootCAs.AppendCertsFromPEM(pem) {
			return nil, newError(ErrConfig, "the URL's ca is not a readable PEM file with a certificate")
		}
	}
	if c.cert != "" {
		pair, err := tls.LoadX509KeyPair(c.cert, c.key)
		if err != nil {
			return nil, newError(ErrConfig, "the URL's cert and key are not readable PEM files with a certificate and its key")
		}
		settings.Certificates = []tls.Certificate{pair}
	}
	return credentials.NewTLS(settings), nil
}

// reloadingTLS reads the TLS files for each connection, so that renewed certificates need no restart.
type reloadingTLS struct {
	credentials.TransportCredentials
	config *config
}

func (r reloadingTLS) Clone() credentials.TransportCredentials { return r }

func (r reloadingTLS) ClientHandshake(ctx context.Context, host string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	current, err := r.config.loadTLS()
	if err != nil {
		return nil, nil, err
	}
	return current.ClientHandshake(ctx, host, conn)
}
