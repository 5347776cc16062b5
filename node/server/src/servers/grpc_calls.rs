/// Implements a tonic service trait by forwarding each call to the service's inherent method of the same name.
/// Each line names a method `async fn call(&self, Request<Question>) -> Result<Response<Answer>>`. The lines
/// after `with caller:` name a method `async fn call(&self, Caller, Question) -> Result<Answer>`, whose first
/// argument comes from the service's method `caller`.
macro_rules! grpc_calls {
    (impl $calls:ident for $service:ty {
        $(type $stream:ident = $stream_type:ty;)*
        $(fn $call:ident($question:ty) -> $answer:ty;)*
        $(with caller: $(fn $caller_call:ident($caller_question:ty) -> $caller_answer:ty;)*)?
    }) => {
        impl $calls for $service {
            $(type $stream = $stream_type;)*

            $(grpc_calls! { $call(service: $service, request: $question) -> $answer = service.$call(request) })*

            $($(grpc_calls! {
                $caller_call(service: $service, request: $caller_question) -> $caller_answer = async move {
                    let caller = service.caller(&request)?;
                    service.$caller_call(caller, request.into_inner()).await.map(tonic::Response::new)
                }
            })*)?
        }
    };
    // Internal rule: writes one method with the signature that `async_trait` gives it.
    ($call:ident($this:ident: $service:ty, $request:ident: $question:ty) -> $answer:ty = $future:expr) => {
        fn $call<'service, 'call>(
            &'service self,
            request: tonic::Request<$question>,
        ) -> futures::future::BoxFuture<'call, tonic::Result<tonic::Response<$answer>>>
        where
            'service: 'call,
            Self: 'call,
        {
            fn boxed(
                $this: &$service,
                $request: tonic::Request<$question>,
            ) -> futures::future::BoxFuture<'_, tonic::Result<tonic::Response<$answer>>> {
                Box::pin($future)
            }
            boxed(self, request)
        }
    };
}

pub(super) use grpc_calls;
