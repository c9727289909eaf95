# Writes a key that expires, reads it over another connection, and shows the status.
value=$SRANDOM
redis -c -p 7001 SET "helm-test:$value" "$value" EX 300
test "$(redis -c -p 7001 GET "helm-test:$value")" = "$value"
raftkv status --node "$SERVICE:7001"
