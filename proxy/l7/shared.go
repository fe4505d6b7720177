package l7

import (
	"context"

	"github.com/meshd/meshd/proxy/multiplex"
)

type mayShareKey struct{}

// MayShare reports whether the PoolConfig.Dial that got ctx may return a channel of PoolConfig.Shared.
func MayShare(ctx context.Context) bool { return ctx.Value(mayShareKey{}) != nil }

// shareable reports whether the exchange may use a channel of a multiplexed link. Anything that is large, long-lived or tied to its
// connection gets a connection of its own.
func (r *clientRequest) shareable() bool {
	ex := r.ex
	if ex.LongLived() || r.login || ex.ExpectContinue {
		return false
	}
	if ex.Body != nil && (ex.Request.Length < 0 || ex.Request.Length > multiplex.MaxSmall) {
		return false
	}
	owner := ex.owner()
	return owner == nil || !owner.owns.Load()
}

// sendShared is sendOnIdle for a channel that take returns. It returns false and nil if the request needs a connection instead.
func (r *clientRequest) sendShared(take func(*multiplex.Group) *multiplex.Channel) (sent bool, err error) {
	if !r.shareable() {
		return false, nil
	}
	channel := take(r.pool.cfg.Shared)
	if channel == nil {
		return false, nil
	}
	if sent, err = r.sendOnIdle(channel.Conn()); sent {
		r.channel = channel
	} else if err == nil {
		channel.Conn().Close()
	}
	return sent, err
}

// noteSize reports a large response on an ordinary connection to PoolConfig.Shared. A channel reports its own as it arrives.
func (r *clientRequest) noteSize() {
	if r.final && r.body.bytes > multiplex.MaxSmall && r.pool.cfg.Shared != nil && r.channel == nil && r.shareable() {
		r.pool.cfg.Shared.NoteLarge(r.body.bytes)
	}
}
