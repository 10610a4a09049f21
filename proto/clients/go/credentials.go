package kontiki

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"
)

// Certificates and tokens in files are rotated, so they are read again after this time.
const fileTTL = time.Minute

// credentials are the trusted CAs and the client's identity. They can be compared with ==.
type credentials struct {
	ca, certificate, key, token string
}

// loadCredentials also returns when to load them again. The zero time means never.
func loadCredentials(ctx context.Context, config *Config) (credentials, time.Time, error) {
	loaded, err := readCredentials(config)
	if err != nil {
		return credentials{}, time.Time{}, err
	}
	// As in kubectl, other credentials take precedence over a plugin.
	if !config.user.has("exec") || loaded.token != "" || loaded.certificate != "" {
		return loaded, time.Now().Add(fileTTL), loaded.validate(config.user)
	}
	issued, err := runPlugin(ctx, config.user)
	if err != nil {
		return credentials{}, time.Time{}, fmt.Errorf("the credential plugin of %v failed: %w", config.user, err)
	}
	loaded = credentials{loaded.ca, issued.ClientCertificateData, issued.ClientKeyData, issued.Token}
	return loaded, issued.ExpirationTimestamp, loaded.validate(config.user)
}

func readCredentials(config *Config) (credentials, error) {
	ca, err := config.cluster.ca()
	if err != nil {
		return credentials{}, err
	}
	certificate, err := config.user.pem("client-certificate")
	if err != nil {
		return credentials{}, err
	}
	key, err := config.user.pem("client-key")
	if err != nil {
		return credentials{}, err
	}
	token, err := config.user.token(config.Logger)
	if err != nil {
		return credentials{}, err
	}
	return credentials{string(ca), string(certificate), string(key), token}, nil
}

func (c credentials) validate(user *entry) error {
	if (c.certificate == "") != (c.key == "") {
		return fmt.Errorf("%v needs both a client certificate and its key", user)
	}
	if !isPrintableASCII(c.token) {
		return fmt.Errorf("the token of %v is not printable ASCII", user)
	}
	return nil
}

func isPrintableASCII(text string) bool {
	return strings.IndexFunc(text, func(r rune) bool { return r < ' ' || r > '~' }) < 0
}

func (c credentials) tlsConfig(config *Config) (*tls.Config, error) {
	result := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: config.cluster.text("tls-server-name")}
	if !result.RootCAs.AppendCertsFromPEM([]byte(c.ca)) {
		return nil, fmt.Errorf("the certificate-authority of %v has no PEM certificate", config.cluster)
	}
	if c.certificate != "" {
		identity, err := tls.X509KeyPair([]byte(c.certificate), []byte(c.key))
		if err != nil {
			return nil, fmt.Errorf("the client certificate of %v is invalid: %w", config.user, err)
		}
		result.Certificates = []tls.Certificate{identity}
	}
	return result, nil
}

// outgoing returns a context with the token and these pairs as its only gRPC metadata. What the
// caller has attached for other services, such as their tokens, must not reach the cluster.
func (c credentials) outgoing(ctx context.Context, pairs ...string) context.Context {
	headers := metadata.Pairs(pairs...)
	if c.token != "" {
		headers.Set("authorization", "Bearer "+c.token)
	}
	return metadata.NewOutgoingContext(ctx, headers)
}
