package kontiki

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

// How often the first calls of a pool check whether a server has answered.
const connectPollInterval = 5 * time.Millisecond

var (
	errConnecting = errors.New("still connecting")
	errNotReady   = errors.New("the server is not ready")
)

// A pool has a connection to each server, for one set of credentials. Health checks decide which
// of them get calls.
type pool struct {
	credentials credentials
	servers     []*server
	logger      Logger
	stopChecks  context.CancelFunc

	mu   sync.Mutex // guards next, and each server's problem
	next int
}

type server struct {
	address string
	conn    *grpc.ClientConn
	problem error // nil while the server is usable
}

func newPool(config *Config, loaded credentials) (*pool, error) {
	tlsConfig, err := loaded.tlsConfig(config)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(loaded.outgoing(context.Background()))
	// An arbitrary start spreads the watches of many clients over the servers.
	p := &pool{credentials: loaded, logger: config.Logger, stopChecks: cancel, next: time.Now().Nanosecond() / 1000}
	for _, address := range config.servers {
		conn, err := dial(address, tlsConfig)
		if err != nil {
			p.close()
			return nil, fmt.Errorf("cannot connect to %s: %w", address, err)
		}
		added := &server{address, conn, errConnecting}
		p.servers = append(p.servers, added)
		go p.checkHealth(ctx, added)
	}
	return p, nil
}

// close also cancels the calls in flight.
func (p *pool) close() {
	p.stopChecks()
	for _, s := range p.servers {
		if err := s.conn.Close(); err != nil {
			p.logger.Warn("cannot close a connection", "server", s.address, "error", err)
		}
	}
}

// pick returns the next usable server. If there is none, the error has the problem of each.
func (p *pool) pick(ctx context.Context) (*grpc.ClientConn, error) {
	for {
		conn, isConnecting, problems := p.scan()
		if conn != nil {
			return conn, nil
		}
		if !isConnecting || !sleep(ctx, connectPollInterval) {
			return nil, localError(codes.Unavailable, "%s", strings.Join(problems, "; "))
		}
	}
}

func (p *pool) scan() (usable *grpc.ClientConn, isConnecting bool, problems []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for range p.servers {
		p.next = (p.next + 1) % len(p.servers)
		s := p.servers[p.next]
		if s.problem == nil {
			return s.conn, false, nil
		}
		isConnecting = isConnecting || s.problem == errConnecting
		problems = append(problems, fmt.Sprintf("%s: %v", s.address, s.problem))
	}
	return nil, isConnecting, problems
}

func (p *pool) checkHealth(ctx context.Context, s *server) {
	for {
		if failure := fromGRPC(p.watchHealth(ctx, s)); failure.Code == codes.Unauthenticated {
			// A call gets the same error, and then reloads the credentials or reports it.
			p.report(s, nil)
		} else {
			p.report(s, failure)
		}
		if !sleep(ctx, reconnectInterval) {
			return
		}
	}
}

func (p *pool) watchHealth(ctx context.Context, s *server) error {
	responses, err := healthpb.NewHealthClient(s.conn).Watch(ctx, &healthpb.HealthCheckRequest{})
	if err != nil {
		return err
	}
	for {
		switch response, err := responses.Recv(); {
		case err != nil:
			return err
		case response.Status == healthpb.HealthCheckResponse_SERVING:
			p.report(s, nil)
		default:
			p.report(s, errNotReady)
		}
	}
}

func (p *pool) report(s *server, problem error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s.problem = problem
}
