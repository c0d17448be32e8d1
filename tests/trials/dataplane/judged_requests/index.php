<?php
// The application for PHP, with the request class of Symfony and Laravel.
use Symfony\Component\HttpFoundation\Request;

Request::setTrustedProxies(['127.0.0.1'], Request::HEADER_X_FORWARDED_TRAEFIK);
Request::enableHttpMethodParameterOverride();
$request = Request::createFromGlobals();

$served = [
    'method' => $request->getMethod(),
    'path' => $request->getPathInfo(),
    'url' => $request->getUriForPath($request->getPathInfo()),
    'client' => $request->getClientIp(),
    'api_key' => $request->headers->get('api_key'),
];
file_put_contents(getenv('JOURNAL'), json_encode($served) . "\n", FILE_APPEND);
echo 'served';
