package etcdstore

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
)

var _ external.Pruner = (*Endpoint)(nil)

// Prune implements external.Pruner.
func (e *Endpoint) Prune(ctx context.Context, prefix string, limit int, guard store.Check) (more bool, err error) {
	start := e.config.Prefix + prefix
	guarded := clientv3.Compare(clientv3.ModRevision(e.config.Prefix+guard.Key), "=", signed(guard.ModRevision))

	err = e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		batch, err := client.Get(ctx, start, clientv3.WithPrefix(), clientv3.WithKeysOnly(),
			clientv3.WithLimit(int64(limit)))
		if err != nil || len(batch.Kvs) == 0 {
			return err
		}

		end := string(batch.Kvs[len(batch.Kvs)-1].GetKey()) + "\x00" // a range excludes its end
		deletion, err := client.Txn(ctx).If(guarded).Then(clientv3.OpDelete(start, clientv3.WithRange(end))).Commit()
		if err != nil {
			return err
		}
		if !deletion.Succeeded {
			return store.ErrConflict
		}

		more = batch.More

		return nil
	})

	return more, err
}
