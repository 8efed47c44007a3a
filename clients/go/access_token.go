package millrace

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// Names is a set of names in a [Scope]. Get one with [Exact] or [Prefix].
type Names struct{ set *millracepb.ResourceSet }

// Exact returns the set with only this name.
func Exact(name string) Names {
	return Names{&millracepb.ResourceSet{Names: &millracepb.ResourceSet_Exact{Exact: name}}}
}

// Prefix returns the set of all names with this prefix. An empty prefix matches all names.
func Prefix(prefix string) Names {
	return Names{&millracepb.ResourceSet{Names: &millracepb.ResourceSet_Prefix{Prefix: prefix}}}
}

// A Scope has the operations and resources that a token may use.
type Scope struct {
	// Ops are the names of the operations, such as "append" or "list-streams".
	Ops []string
	// Basins are the basins, and Streams the streams in them. By default, there are none.
	Basins, Streams Names
	// Consumers are the named consumers in those basins. By default, they have the same names as the streams.
	Consumers Names
	// AccessTokens are the tokens that the token may issue and revoke. By default, there are none.
	AccessTokens Names
}

// TokenOptions has the settings of a new access token.
type TokenOptions struct {
	// ExpiresAt is the expiry. By default, the token expires with the client's own.
	ExpiresAt time.Time
	// AutoPrefixStreams makes the server add the prefix of Scope.Streams to each stream name in the token's requests.
	AutoPrefixStreams bool
}

// IssueToken issues an access token, and returns its secret, which cannot be retrieved again. The scope cannot exceed
// the client's own permissions. After [ErrOutcomeUnknown], revoke the ID and issue it again.
func (c *Client) IssueToken(ctx context.Context, id string, scope Scope, options TokenOptions) (string, error) {
	request := &millracepb.IssueAccessTokenRequest{Id: id, AutoPrefixStreams: options.AutoPrefixStreams}
	request.Scope = &millracepb.AccessScope{
		Ops: scope.Ops, Basins: scope.Basins.set, Streams: scope.Streams.set, Consumers: scope.Consumers.set,
		AccessTokens: scope.AccessTokens.set,
	}
	if !options.ExpiresAt.IsZero() {
		request.ExpiresAt = proto.Uint64(uint64(max(options.ExpiresAt.UnixMilli(), 0)))
	}
	var response millracepb.IssueAccessTokenResponse
	err := c.route.changeOnce(ctx, millracepb.AccessTokenService_IssueAccessToken_FullMethodName, request, &response)
	return response.AccessToken, err
}

// RevokeToken revokes an access token, the tokens that it has issued and theirs, and ends their sessions. An attempt
// with an unknown outcome is not repeated.
func (c *Client) RevokeToken(ctx context.Context, id string) error {
	return c.revoke(ctx, &millracepb.RevokeAccessTokenRequest{Id: id})
}

// RevokeTokenKeepingIssued is like [Client.RevokeToken], but keeps the tokens that it has issued, for a rotation.
func (c *Client) RevokeTokenKeepingIssued(ctx context.Context, id string) error {
	return c.revoke(ctx, &millracepb.RevokeAccessTokenRequest{Id: id, KeepIssued: true})
}

func (c *Client) revoke(ctx context.Context, request *millracepb.RevokeAccessTokenRequest) error {
	return c.route.changeOnce(ctx, millracepb.AccessTokenService_RevokeAccessToken_FullMethodName, request,
		&millracepb.RevokeAccessTokenResponse{})
}
