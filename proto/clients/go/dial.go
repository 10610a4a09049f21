package kontiki

import (
	"context"
	"crypto/tls"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	grpccredentials "google.golang.org/grpc/credentials"
)

const (
	connectTimeout    = 5 * time.Second
	reconnectInterval = 500 * time.Millisecond
	// grpc-go pings at most every 10 s. But a server repeats its health status every second, so one
	// that has sent nothing for this long is frozen or unreachable.
	readTimeout = 2 * time.Second
)

// dial connects to one server in the background, and reconnects until the result is closed.
func dial(address string, config *tls.Config) (*grpc.ClientConn, error) {
	reconnect := backoff.DefaultConfig
	reconnect.BaseDelay = reconnectInterval
	reconnect.MaxDelay = 2 * reconnectInterval
	conn, err := grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(grpccredentials.NewTLS(config)),
		grpc.WithContextDialer(dialTCP),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: connectTimeout}),
		grpc.WithUserAgent("kontiki-sdk"),
	)
	if err != nil {
		return nil, err
	}
	conn.Connect()
	return conn, nil
}

func dialTCP(ctx context.Context, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return readTimeoutConn{conn}, nil
}

type readTimeoutConn struct{ net.Conn }

func (c readTimeoutConn) Read(buffer []byte) (int, error) {
	if err := c.SetReadDeadline(time.Now().Add(readTimeout)); err != nil {
		return 0, err
	}
	return c.Conn.Read(buffer)
}
