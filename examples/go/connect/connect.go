// Package connect opens the connection of both programs.
package connect

import (
	"log"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	pb "example/gen"
)

// With this, gRPC repeats a Publish while a node is unavailable.
const retryPolicy = `{"methodConfig": [{
	"name": [{"service": "quorumlog.messaging.v1.MessagingService", "method": "Publish"}],
	"timeout": "60s",
	"waitForReady": true,
	"retryPolicy": {"retryableStatusCodes": ["UNAVAILABLE"], "maxAttempts": 5,
		"initialBackoff": "0.5s", "backoffMultiplier": 3, "maxBackoff": "10s"}
}]}`

// To returns a client of any node, or of a load balancer.
func To(address string) pb.MessagingServiceClient {
	connection, err := grpc.NewClient(address,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second}),
		grpc.WithDefaultServiceConfig(retryPolicy))
	if err != nil {
		log.Fatal(err)
	}
	return pb.NewMessagingServiceClient(connection)
}
