package etcdstore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/meshd/meshd/server/store/external"
)

// maxMetricsBytes is far more than etcd's metrics take, even with --metrics=extensive.
const maxMetricsBytes = 8 << 20

var _ external.SpaceReporter = (*Endpoint)(nil)

// Space implements external.SpaceReporter. It returns the size of the database file, including free pages, because
// that is what etcd compares to its quota.
//
// Neither source always works. The status has no quota before etcd 3.6, and some versions show it only to root. The
// metrics need no permission, but can be moved to another port.
func (e *Endpoint) Space(ctx context.Context) (external.Space, error) {
	space, statusErr := e.spaceFromStatus(ctx)
	if statusErr == nil {
		return space, nil
	}

	space, err := e.spaceFromMetrics(ctx)
	if err != nil {
		return external.Space{}, fmt.Errorf("status: %w; metrics: %w", statusErr, err)
	}
	return space, nil
}

func (e *Endpoint) spaceFromStatus(ctx context.Context) (external.Space, error) {
	space := external.Space{Address: e.Address()}

	err := e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		// client.Status would open a new connection for each call.
		maintenance := etcdserverpb.NewMaintenanceClient(client.ActiveConnection())
		status, err := maintenance.Status(ctx, &etcdserverpb.StatusRequest{})
		err = rpctypes.Error(err)

		switch {
		case errors.Is(err, rpctypes.ErrPermissionDenied):
			return errors.New("only root can read it") // not a problem with the prefix, as explain would report
		case err != nil:
			return err
		case status.GetDbSizeQuota() == 0:
			return errors.New("no quota reported")
		}

		space.Used, space.Quota = status.GetDbSize(), status.GetDbSizeQuota()
		return nil
	})
	return space, err
}

func (e *Endpoint) spaceFromMetrics(ctx context.Context) (external.Space, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, e.config.URL+"/metrics", nil)
	if err != nil {
		return external.Space{}, err
	}

	// A bare transport uses no proxy and follows no redirect, so it reaches only the configured address.
	transport := &http.Transport{
		TLSClientConfig: e.config.TLS, TLSHandshakeTimeout: connectTimeout,
		DisableKeepAlives: true, DisableCompression: true,
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return external.Space{}, err
	}
	defer response.Body.Close() //nolint:errcheck // only read

	if response.StatusCode != http.StatusOK {
		return external.Space{}, errors.New(response.Status)
	}

	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(io.LimitReader(response.Body, maxMetricsBytes))
	if err != nil {
		return external.Space{}, err
	}

	gauge := func(name string) int64 {
		if series := families[name].GetMetric(); len(series) == 1 {
			return int64(series[0].GetGauge().GetValue())
		}
		return 0
	}

	used, quota := gauge("etcd_mvcc_db_total_size_in_bytes"), gauge("etcd_server_quota_backend_bytes")
	if used == 0 || quota == 0 {
		return external.Space{}, errors.New("no size or quota reported")
	}
	return external.Space{Address: e.Address(), Used: used, Quota: quota}, nil
}
