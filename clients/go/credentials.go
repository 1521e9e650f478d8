package raftcache

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"net"
	"os"
	"strings"
	"unicode"
	"unicode/utf8"

	"google.golang.org/grpc/credentials"
)

// readText returns the content of a UTF-8 file, without the byte order mark that Windows programs write.
func readText(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	if err != nil { // The path is left out, in case it is the secret itself.
		return nil, errors.Unwrap(err)
	}
	if !utf8.Valid(content) || bytes.IndexByte(content, 0) >= 0 {
		return nil, errors.New("it is not UTF-8 text")
	}
	// A chain of certificates may have been joined from several such files.
	content = bytes.ReplaceAll(content, []byte("\n\ufeff"), []byte("\n"))
	return bytes.TrimPrefix(content, []byte("\ufeff")), nil
}

// authorization returns the value of the header that signs a call in, or "" without credentials.
func (c *config) authorization() (string, error) {
	secret := c.secret
	if secret == "" && c.secretFile == "" {
		return "", nil
	}
	if secret == "" {
		content, err := readText(c.secretFile)
		if err != nil {
			return "", newError(ErrConfig, "the URL's password_file or token_file cannot be read: %v", err)
		}
		secret = strings.TrimRight(string(content), "\r\n")
		if c.user != "" && secret != strings.TrimRightFunc(secret, unicode.IsSpace) {
			return "", newError(ErrConfig, "the URL's password_file has a space or tab at the end of the password; remove it")
		}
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
		if pem, err := readText(c.ca); err != nil || !settings.RootCAs.AppendCertsFromPEM(pem) {
			return nil, newError(ErrConfig, "the URL's ca is not a readable UTF-8 PEM file with a certificate")
		}
	}
	if c.cert != "" {
		cert, certErr := readText(c.cert)
		key, keyErr := readText(c.key)
		pair, err := tls.X509KeyPair(cert, key)
		if certErr != nil || keyErr != nil || err != nil {
			return nil, newError(ErrConfig, "the URL's cert and key are not readable UTF-8 PEM files with a certificate and its key")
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
