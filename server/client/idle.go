package client

// CloseIdleConnections closes the connections that no call uses. Without it they end after a
// minute. The client stays usable.
func (c *Client) CloseIdleConnections() { c.http.CloseIdleConnections() }
