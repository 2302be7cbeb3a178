// Prints its share of a topic as a member of a group, or without a group the jobs of a work queue.
// Usage: consume ADDRESS TOPIC [GROUP]
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	pb "example/gen"
)

// A message may come again after a failure, so handling it must be safe to repeat.
func handle(message *pb.Message) error {
	_, err := fmt.Printf("%s %s\n", message.Key, message.Value)
	return err
}

// consume reads one stream until it fails.
func consume(client pb.MessagingServiceClient, topic, group string) error {
	stream, err := client.Consume(context.Background())
	if err != nil {
		return err
	}
	// If Send fails, the next Recv returns the cause.
	stream.Send(&pb.ConsumeRequest{Topic: topic, Group: group})
	for {
		delivery, err := stream.Recv()
		if err != nil {
			return err
		}
		if delivery.AckId == "" {
			continue // a heartbeat
		}
		if err := handle(delivery.Message); err != nil {
			log.Print(err)
			stream.Send(&pb.ConsumeRequest{Retry: []string{delivery.AckId}})
		} else {
			stream.Send(&pb.ConsumeRequest{Ack: []string{delivery.AckId}})
		}
	}
}

func main() {
	if flag.Parse(); flag.NArg() < 2 || flag.NArg() > 3 {
		log.Fatal("usage: consume ADDRESS TOPIC [GROUP]")
	}
	connection, err := grpc.NewClient(flag.Arg(0),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second}))
	if err != nil {
		log.Fatal(err)
	}
	client := pb.NewMessagingServiceClient(connection)

	for {
		switch err := consume(client, flag.Arg(1), flag.Arg(2)); status.Code(err) {
		// A gRPC load balancer resets the streams of a node that has died, which gives one of the last two codes.
		case codes.Unavailable, codes.Canceled, codes.Internal:
			log.Print("reopening the stream: ", err)
			time.Sleep(time.Second)
		default:
			log.Fatal(err)
		}
	}
}
