//! Implements a gRPC service by the methods of a type that are called like its calls.
//!
//! `#[tonic::async_trait]` would do the same, and take minutes to compile. It gives each method bounds on
//! lifetimes, and under such bounds the compiler proves anew for each method that the whole node is `Send`.
//! Here the futures are boxed in functions without bounds, which share one proof.

/// Each line names a method `async fn call(&self, Request<Question>) -> Result<Response<Answer>, Status>`.
macro_rules! grpc_calls {
    (impl $calls:ident for $service:ty {
        $(type $stream:ident = $stream_type:ty;)*
        $(fn $call:ident($question:ty) -> $answer:ty;)*
    }) => {
        impl $calls for $service {
            $(type $stream = $stream_type;)*

            $(fn $call<'service, 'call>(
                &'service self,
                request: tonic::Request<$question>,
            ) -> futures::future::BoxFuture<'call, Result<tonic::Response<$answer>, tonic::Status>>
            where
                'service: 'call,
                Self: 'call,
            {
                fn boxed(
                    service: &$service,
                    request: tonic::Request<$question>,
                ) -> futures::future::BoxFuture<'_, Result<tonic::Response<$answer>, tonic::Status>> {
                    Box::pin(service.$call(request))
                }
                boxed(self, request)
            })*
        }
    };
}

pub(super) use grpc_calls;
