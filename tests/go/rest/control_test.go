// Tests creating, listing, configuring and deleting basins, streams and access tokens, and the related errors.

package rest

import (
	"fmt"
	"testing"
	"time"

	"github.com/s2-streamstore/s2-sdk-go/s2"
)

func TestBasinsAreCreatedListedConfiguredAndDeleted(t *testing.T) {
	ctx, s := start(t), client()
	prefix := unique("go")
	for i := range 3 {
		name := s2.BasinName(fmt.Sprintf("%s-%d", prefix, i))
		info := must(s.Basins.Create(ctx, s2.CreateBasinArgs{Basin: name}))(t)
		equal(t, info.Name, name)
		if info.DeletedAt != nil || time.Since(info.CreatedAt).Abs() > time.Hour {
			t.Fatalf("created at %v, deleted at %v", info.CreatedAt, info.DeletedAt)
		}
	}
	page := must(s.Basins.List(ctx, &s2.ListBasinsArgs{Prefix: prefix, Limit: new(2)}))(t)
	equal(t, len(page.Basins), 2)
	equal(t, page.HasMore, true)
	page = must(s.Basins.List(ctx, &s2.ListBasinsArgs{Prefix: prefix, StartAfter: prefix + "-1"}))(t)
	equal(t, len(page.Basins), 1)
	equal(t, page.HasMore, false)

	name := s2.BasinName(prefix + "-0")
	express := "express"
	change := s2.BasinReconfiguration{
		CreateStreamOnAppend: new(true),
		DefaultStreamConfig: &s2.StreamReconfiguration{
			StorageClass:    &express,
			RetentionPolicy: &s2.RetentionPolicy{Age: new(uint64(77))},
		},
	}
	must(s.Basins.Reconfigure(ctx, s2.ReconfigureBasinArgs{Basin: name, Config: change}))(t)
	config := must(s.Basins.GetConfig(ctx, name))(t)
	equal(t, *config.CreateStreamOnAppend, true)
	equal(t, *config.CreateStreamOnRead, false)
	equal(t, *config.DefaultStreamConfig.StorageClass, express)
	equal(t, *config.DefaultStreamConfig.RetentionPolicy.Age, 77)
	must(s.Basin(string(name)).Stream("made/by append").Append(ctx, batch("a")))(t)
	config = must(s.Basins.Reconfigure(ctx, s2.ReconfigureBasinArgs{
		Basin: name, Config: s2.BasinReconfiguration{ClearDefaultStreamConfig: true},
	}))(t)
	if defaults := config.DefaultStreamConfig; defaults.StorageClass != nil || defaults.RetentionPolicy.Infinite == nil {
		t.Fatalf("not cleared: %+v", config.DefaultStreamConfig)
	}

	expectOK(t, s.Basins.Delete(ctx, name))
	count := 0
	for _, err := range s.Basins.ListAll(ctx, &s2.ListAllBasinsArgs{Prefix: prefix}) {
		expectOK(t, err)
		count++
	}
	equal(t, count, 2)
	// The name is free again as soon as the deletion has finished, which can be at once.
	if _, err := s.Basins.Create(ctx, s2.CreateBasinArgs{Basin: name}); err != nil {
		expectError(t, err, 409, "basin_deletion_pending")
	}
}

func TestStreamsAreCreatedListedConfiguredAndDeleted(t *testing.T) {
	ctx := start(t)
	basin := newBasin(t, ctx, client(), nil)
	for i := range 7 {
		// A slash, a space and non-ASCII letters must all survive URL encoding.
		name := s2.StreamName(fmt.Sprintf("dir %d/é%d", i/4, i))
		info := must(basin.Streams.Create(ctx, s2.CreateStreamArgs{Stream: name}))(t)
		equal(t, info.Name, name)
	}
	page := must(basin.Streams.List(ctx, &s2.ListStreamsArgs{Prefix: "dir 0/", Limit: new(3)}))(t)
	equal(t, len(page.Streams), 3)
	equal(t, page.HasMore, true)
	count := 0
	for _, err := range basin.Streams.ListAll(ctx, nil) {
		expectOK(t, err)
		count++
	}
	equal(t, count, 7)

	name := s2.StreamName("dir 0/é0")
	arrival := s2.TimestampingModeArrival
	got := must(basin.Streams.Reconfigure(ctx, s2.ReconfigureStreamArgs{Stream: name, Config: s2.StreamReconfiguration{
		RetentionPolicy: &s2.RetentionPolicy{Age: new(uint64(3600))},
		Timestamping:    &s2.TimestampingReconfiguration{Mode: &arrival, Uncapped: new(true)},
		DeleteOnEmpty:   &s2.DeleteOnEmptyReconfiguration{MinAgeSecs: new(uint64(9))},
	}}))(t)
	equal(t, *got.Timestamping.Mode, arrival)
	got = must(basin.Streams.GetConfig(ctx, name))(t)
	if got.RetentionPolicy.Infinite != nil || *got.RetentionPolicy.Age != 3600 {
		t.Fatalf("got %+v", got.RetentionPolicy)
	}
	equal(t, *got.Timestamping.Uncapped, true)
	equal(t, *got.DeleteOnEmpty.MinAgeSecs, 9)
	got = must(basin.Streams.Reconfigure(ctx, s2.ReconfigureStreamArgs{Stream: name, Config: s2.StreamReconfiguration{
		ClearRetentionPolicy: true, Timestamping: &s2.TimestampingReconfiguration{ClearMode: true},
	}}))(t)
	equal(t, got.RetentionPolicy.Infinite != nil, true)
	equal(t, *got.Timestamping.Mode, s2.TimestampingModeClientPrefer)
	equal(t, *got.Timestamping.Uncapped, true)

	expectOK(t, basin.Streams.Delete(ctx, name))
	remaining := must(basin.Streams.List(ctx, &s2.ListStreamsArgs{Prefix: string(name)}))(t).Streams
	if len(remaining) > 0 && remaining[0].DeletedAt == nil {
		t.Fatal("a deleted stream is listed as active")
	}
}

func TestRecreatedStreamStartsFromZero(t *testing.T) {
	ctx := start(t)
	basin := newBasin(t, ctx, client(), nil)
	createArgs := s2.CreateStreamArgs{Stream: "again"}
	must(basin.Streams.Create(ctx, createArgs))(t)
	must(basin.Stream("again").Append(ctx, batch("old")))(t)
	expectOK(t, basin.Streams.Delete(ctx, "again"))
	// The name cannot be reused until the records have been deleted.
	for {
		_, err := basin.Streams.Create(ctx, createArgs)
		if err == nil {
			break
		}
		expectError(t, err, 409, "stream_deletion_pending")
		time.Sleep(50 * time.Millisecond)
	}
	equal(t, must(basin.Stream("again").Append(ctx, batch("new")))(t).Start.SeqNum, 0)
}

func TestEnsureReportsItsResult(t *testing.T) {
	ctx, s := start(t), client()
	name := s2.BasinName(unique("go"))
	ensured := must(s.Basins.Ensure(ctx, s2.EnsureBasinArgs{Basin: name}))(t)
	equal(t, ensured.Result, s2.ProvisionResultCreated)
	appendable := &s2.BasinConfig{CreateStreamOnAppend: new(true)}
	ensured = must(s.Basins.Ensure(ctx, s2.EnsureBasinArgs{Basin: name, Config: appendable}))(t)
	equal(t, ensured.Result, s2.ProvisionResultUpdated)
	ensured = must(s.Basins.Ensure(ctx, s2.EnsureBasinArgs{Basin: name, Config: appendable}))(t)
	equal(t, ensured.Result, s2.ProvisionResultNoop)
	streams := s.Basin(string(name)).Streams
	stream := must(streams.Ensure(ctx, s2.EnsureStreamArgs{Stream: "s"}))(t)
	equal(t, stream.Result, s2.ProvisionResultCreated)
	stream = must(streams.Ensure(ctx, s2.EnsureStreamArgs{Stream: "s"}))(t)
	equal(t, stream.Result, s2.ProvisionResultNoop)
}

func TestMissingAndDuplicateResourcesReturnTheirErrorCodes(t *testing.T) {
	ctx, s := start(t), client()
	basin := newBasin(t, ctx, s, nil)
	_, err := s.Basins.Create(ctx, s2.CreateBasinArgs{Basin: s2.BasinName(basin.Name())})
	expectError(t, err, 409, "resource_already_exists")
	must(basin.Streams.Create(ctx, s2.CreateStreamArgs{Stream: "taken"}))(t)
	_, err = basin.Streams.Create(ctx, s2.CreateStreamArgs{Stream: "taken"})
	expectError(t, err, 409, "resource_already_exists")
	// The SDK takes the status 404 for a successful deletion, if it has the resource's own code.
	expectOK(t, basin.Streams.Delete(ctx, "missing"))
	_, err = basin.Stream("missing").CheckTail(ctx)
	expectError(t, err, 404, "stream_not_found")
	_, err = basin.Stream("missing").Append(ctx, batch("a"))
	expectError(t, err, 404, "stream_not_found")

	missingBasin := unique("nowhere")
	_, err = s.Basins.GetConfig(ctx, s2.BasinName(missingBasin))
	expectError(t, err, 404, "basin_not_found")
	expectOK(t, s.Basins.Delete(ctx, s2.BasinName(missingBasin)))
	_, err = s.Basin(missingBasin).Streams.List(ctx, nil)
	expectError(t, err, 404, "basin_not_found")
	_, err = s.Basin(missingBasin).Stream("s").Append(ctx, batch("a"))
	expectError(t, err, 404, "basin_not_found")
}

func TestATokenIsIssuedListedUsedAndRevoked(t *testing.T) {
	ctx, s := start(t), client()
	basin := newBasin(t, ctx, s, nil)
	id := s2.AccessTokenID(unique("go"))
	expiry := time.Now().Add(time.Hour).UTC().Truncate(time.Second)
	issued := must(s.AccessTokens.Issue(ctx, s2.IssueAccessTokenArgs{
		ID: id,
		Scope: s2.AccessTokenScope{
			Basins:   &s2.ResourceSet{Exact: new(basin.Name())},
			Streams:  &s2.ResourceSet{Prefix: new("mine/")},
			OpGroups: &s2.PermittedOperationGroups{Basin: &s2.ReadWritePermissions{Read: true, Write: true}},
			Ops:      []string{s2.OperationAppend, s2.OperationRead},
		},
		AutoPrefixStreams: true,
		ExpiresAt:         &expiry,
	}))(t)
	listed := must(s.AccessTokens.List(ctx, &s2.ListAccessTokensArgs{Prefix: string(id)}))(t)
	equal(t, len(listed.AccessTokens), 1)
	equal(t, listed.AccessTokens[0].ID, id)
	equal(t, listed.AccessTokens[0].ExpiresAt.UTC(), expiry)
	equal(t, *listed.AccessTokens[0].Scope.Basins.Exact, basin.Name())
	equal(t, listed.AccessTokens[0].Scope.OpGroups.Basin.Write, true)

	scopedClient := clientWith(issued.AccessToken, s2.ClientOptions{})
	scopedBasin := scopedClient.Basin(basin.Name())
	must(scopedBasin.Streams.Create(ctx, s2.CreateStreamArgs{Stream: "s"}))(t)
	must(scopedBasin.Stream("s").Append(ctx, batch("a")))(t)
	equal(t, bodies(must(basin.Stream("mine/s").Read(ctx, from(0)))(t).Records), "a")
	_, err := scopedBasin.Stream("s").Append(ctx, command(s2.NewTrimCommandRecord(1, nil)))
	expectError(t, err, 403, "permission_denied")
	_, err = scopedClient.Basins.List(ctx, nil)
	expectError(t, err, 403, "permission_denied")

	expectOK(t, s.AccessTokens.Revoke(ctx, s2.RevokeAccessTokenArgs{ID: id}))
	_, err = scopedBasin.Stream("s").Append(ctx, batch("b"))
	expectError(t, err, 401, "authn")
	// The SDK takes the error access_token_not_found for a success.
	expectOK(t, s.AccessTokens.Revoke(ctx, s2.RevokeAccessTokenArgs{ID: id}))
}
