package kontiki

import (
	"context"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
)

// A Client is a client of all servers of a cluster. It is safe for concurrent use.
type Client struct {
	session *session
	fence   *fence // set in a leader's client
}

// NewClient loads the credentials, and starts connecting in the background. The client outlives ctx.
func NewClient(ctx context.Context, config Config) (*Client, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	opened, err := newSession(ctx, config)
	if err != nil {
		return nil, err
	}
	return &Client{session: opened}, nil
}

// FromKubeconfig returns a client for the current context of the default kubeconfig.
func FromKubeconfig(ctx context.Context) (*Client, error) {
	config, err := LoadConfig("", "")
	if err != nil {
		return nil, err
	}
	return NewClient(ctx, config)
}

// Close ends all calls and watches with [ErrClosed].
func (c *Client) Close() {
	c.session.close()
}

// Namespace returns the context's namespace.
func (c *Client) Namespace() string {
	return c.session.config.Namespace
}

// Transact commits several writes atomically, with the same retries as any other write.
func (c *Client) Transact(ctx context.Context, transaction *apiv1.TransactRequest) (*apiv1.TransactResponse, error) {
	if c.fence != nil {
		return c.fence.transact(ctx, c.session, transaction)
	}
	response := &apiv1.TransactResponse{}
	if err := c.session.write(ctx, "Transact", transaction, response); err != nil {
		return nil, err
	}
	return response, nil
}

// transactOne commits a transaction of one write, and returns its object.
func (c *Client) transactOne(ctx context.Context, write *apiv1.Write) (*apiv1.Object, error) {
	response, err := c.Transact(ctx, &apiv1.TransactRequest{Writes: []*apiv1.Write{write}})
	if err != nil {
		return nil, err
	}
	return response.Objects[0], nil
}
